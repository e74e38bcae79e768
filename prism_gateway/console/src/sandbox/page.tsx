// One sandbox: its overview, terminal, files, changes, output, processes and connections.
import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { chosenRegion, get, link, encodeSegment } from "../api";
import { useRole } from "../roles";
import { type Route, useData } from "../state";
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
  view: (sandbox: Sandbox, samples: Sample[]) => JSX.Element;
}

const TABS: Tab[] = [
  { path: "", title: "Overview", needsUser: false, view: (sandbox, samples) => <Overview sandbox={sandbox} samples={samples} /> },
  { path: "terminal", title: "Terminal", needsUser: true, view: (sandbox) => <LazyTerminal sandbox={sandbox} /> },
  { path: "files", title: "Files", needsUser: true, view: (sandbox) => <Files sandbox={sandbox} /> },
  { path: "changes", title: "Changes", needsUser: true, view: (sandbox) => <Changes of={{ sandbox: sandbox.id }} start="its creation or last restore" /> },
  { path: "logs", title: "Logs", needsUser: false, view: (sandbox) => <Logs sandbox={sandbox} /> },
  { path: "processes", title: "Processes", needsUser: false, view: (sandbox) => <Execs sandbox={sandbox} /> },
  { path: "connections", title: "Connections", needsUser: false, view: (sandbox) => <Connections sandbox={sandbox} /> },
];

export function SandboxPage({ route }: { route: Route }) {
  const [, id, tabPath = ""] = route.path;
  const mayUse = useRole("USER");
  const samples = useRef<Sample[]>([]);
  const query = { withUsage: true, withHistory: true, withExplanation: true };
  const loaded = useData((signal) => get<Sandbox>(`/v1/sandboxes/${encodeSegment(id)}`, query, signal), id);
  const [sandbox, setSandbox] = useState<Sandbox>();
  const show = (next: Sandbox) => {
    addSamples(samples.current, next);
    // The loaded sandbox can be older than an update that the watch has already delivered.
    setSandbox((old) => {
      if ((old?.revision ?? 0) > (next.revision ?? 0)) return old;
      const explanation = old?.state === next.state && !next.explanation?.length ? old.explanation : next.explanation;
      return { usage: old?.usage, lastActivityTime: old?.lastActivityTime, ...next, explanation };
    });
  };
  useEffect(() => {
    if (!loaded.data) return;
    // An id is enough to find a sandbox. The other pages and the links need its region.
    const { region } = loaded.data;
    if (region && region !== chosenRegion()) {
      location.replace(link(route.path.join("/"), { ...Object.fromEntries(route.query), region }));
    } else show(loaded.data);
  }, [loaded.data]);
  const interruption = useWatch<{ sandboxes?: Sandbox[] }>(sandbox?.id, {
    path: "/v1/sandboxes:watch",
    query: () => ({ sandbox: sandbox?.id, withUsage: true }),
    onMessages: (messages, isNew) => {
      if (isNew) loaded.reload();
      for (const { sandboxes = [] } of messages) sandboxes.forEach(show);
    },
  });
  const crumbs = <p class="crumbs"><a href={link("sandboxes")}>Sandboxes</a></p>;
  if (!sandbox) return <>{crumbs}{loaded.error ? <Problem error={loaded.error} retry={loaded.reload} /> : <Loading />}</>;
  const isDeleted = sandbox.state === "SANDBOX_STATE_DELETED" || loaded.error?.status === 404;
  const problem = isDeleted ? new Error("This sandbox has been deleted.") : loaded.error ?? interruption;
  const tabs = TABS.filter((each) => mayUse || !each.needsUser);
  const tab = tabs.find((each) => each.path === tabPath) ?? tabs[0];
  return (
    <>
      {crumbs}
      <Heading title={<>{sandbox.name} <State of={sandbox.state} note={sandbox.message} /></>}>
        {mayUse && <SandboxActions sandbox={sandbox} onChange={show} />}
      </Heading>
      {problem && <Problem error={problem} />}
      <nav class="tabs" aria-label={`Views of ${sandbox.name}`}>
        {tabs.map((each) => (
          <a
            key={each.path} href={link(`sandboxes/${id}${each.path && `/${each.path}`}`)}
            aria-current={each === tab ? "page" : undefined}
          >{each.title}</a>
        ))}
        {parseFloat(sandbox.spec?.history ?? "") > 0 && <a href={link(`histories/${sandbox.id}`)}>History</a>}
      </nav>
      {tab.view(sandbox, samples.current)}
    </>
  );
}

type TerminalView = (props: { sandbox: Sandbox }) => JSX.Element;

/** Loads the terminal's code on demand, because it is larger than the rest of the console. */
function LazyTerminal({ sandbox }: { sandbox: Sandbox }) {
  const [View, setView] = useState<TerminalView>();
  const [error, setError] = useState<unknown>();
  useEffect(() => {
    import("./terminal").then((module) => setView(() => module.Terminal), setError);
  }, []);
  if (error) return <Problem error={error} retry={() => location.reload()} />;
  return View ? <View sandbox={sandbox} /> : <Loading />;
}
