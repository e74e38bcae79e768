// One sandbox: its facts, terminal, files, changes, output, processes and connections.
import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { chosenRegion, get, link, part } from "../api";
import { useRole } from "../roles";
import { type Place, useData } from "../state";
import type { Sandbox } from "../types";
import { Heading, Loading, Problem, State } from "../ui";
import { useWatch } from "../watch";
import { SandboxActions } from "./actions";
import { Changes } from "./changes";
import { Connections } from "./connections";
import { Execs } from "./execs";
import { Files } from "./files";
import { Logs } from "./logs";
import { Overview } from "./overview";
import { addSamples, type Sample } from "./usage";

interface Tab {
  path: string;
  title: string;
  needsUser: boolean;
  view: (box: Sandbox, samples: Sample[]) => JSX.Element;
}

const TABS: Tab[] = [
  { path: "", title: "Overview", needsUser: false, view: (box, samples) => <Overview box={box} samples={samples} /> },
  { path: "terminal", title: "Terminal", needsUser: true, view: (box) => <LazyTerminal box={box} /> },
  { path: "files", title: "Files", needsUser: true, view: (box) => <Files box={box} /> },
  { path: "changes", title: "Changes", needsUser: true, view: (box) => <Changes of={{ sandbox: box.id }} start="its start" /> },
  { path: "logs", title: "Logs", needsUser: false, view: (box) => <Logs box={box} /> },
  { path: "processes", title: "Processes", needsUser: false, view: (box) => <Execs box={box} /> },
  { path: "connections", title: "Connections", needsUser: false, view: (box) => <Connections box={box} /> },
];

export function SandboxPage({ place }: { place: Place }) {
  const [, id, tabPath = ""] = place.path;
  const mayUse = useRole("USER");
  const samples = useRef<Sample[]>([]);
  const query = { withUsage: true, withHistory: true, withExplanation: true };
  const loaded = useData((signal) => get<Sandbox>(`/v1/sandboxes/${part(id)}`, query, signal), id);
  const [box, setBox] = useState<Sandbox>();
  const show = (next: Sandbox) => {
    addSamples(samples.current, next);
    // What was loaded can be older than a change that has arrived meanwhile.
    setBox((old) => {
      if ((old?.revision ?? 0) > (next.revision ?? 0)) return old;
      const explanation = old?.state === next.state && !next.explanation?.length ? old.explanation : next.explanation;
      return { usage: old?.usage, ...next, explanation };
    });
  };
  useEffect(() => {
    if (!loaded.data) return;
    // An id is enough to find a sandbox. The other pages and the links need its region.
    const { region } = loaded.data;
    if (region && region !== chosenRegion()) {
      location.replace(link(place.path.join("/"), { ...Object.fromEntries(place.query), region }));
    } else show(loaded.data);
  }, [loaded.data]);
  const interruption = useWatch<{ sandboxes?: Sandbox[] }>(box?.id, {
    path: "/v1/sandboxes:watch",
    query: () => ({ sandbox: box?.id, withUsage: true }),
    onMessages: (messages, isNew) => {
      if (isNew) loaded.reload();
      for (const { sandboxes = [] } of messages) sandboxes.forEach(show);
    },
  });
  const crumbs = <p class="crumbs"><a href={link("sandboxes")}>Sandboxes</a></p>;
  if (!box) return <>{crumbs}{loaded.error ? <Problem error={loaded.error} retry={loaded.reload} /> : <Loading />}</>;
  const isDeleted = box.state === "SANDBOX_STATE_DELETED" || loaded.error?.status === 404;
  const problem = isDeleted ? new Error("This sandbox has been deleted.") : loaded.error ?? interruption;
  const tabs = TABS.filter((each) => mayUse || !each.needsUser);
  const tab = tabs.find((each) => each.path === tabPath) ?? tabs[0];
  return (
    <>
      {crumbs}
      <Heading title={<>{box.name} <State of={box.state} note={box.message} /></>}>
        {mayUse && <SandboxActions box={box} onChange={show} />}
      </Heading>
      {problem && <Problem error={problem} />}
      <nav class="tabs" aria-label={`Views of ${box.name}`}>
        {tabs.map((each) => (
          <a
            key={each.path} href={link(`sandboxes/${id}${each.path && `/${each.path}`}`)}
            aria-current={each === tab ? "page" : undefined}
          >{each.title}</a>
        ))}
        {parseFloat(box.spec?.history ?? "") > 0 && <a href={link(`histories/${box.id}`)}>History</a>}
      </nav>
      {tab.view(box, samples.current)}
    </>
  );
}

type TerminalView = (props: { box: Sandbox }) => JSX.Element;

/** Loads the terminal's code when somebody opens one: it is larger than the rest of the console. */
function LazyTerminal({ box }: { box: Sandbox }) {
  const [View, setView] = useState<TerminalView>();
  const [error, setError] = useState<unknown>();
  useEffect(() => {
    import("./terminal").then((module) => setView(() => module.Terminal), setError);
  }, []);
  if (error) return <Problem error={error} retry={() => location.reload()} />;
  return View ? <View box={box} /> : <Loading />;
}
