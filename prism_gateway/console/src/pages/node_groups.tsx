// The node groups: their size and waiting sandboxes over time, and the latest scaling decisions.
import { get, encodeSegment } from "../api";
import { ago, count, dateTime, plural } from "../format";
import { Graph } from "../graph";
import { useData, usePolling } from "../state";

interface Note {
  time: string;
  ready?: number;
  starting?: number;
  leaving?: number;
  waiting?: number;
  decisions?: string[];
}

interface NodeGroup {
  name: string;
  provider: string;
  nodesMin?: number;
  nodesMax?: number;
  problem?: string;
  limit?: string;
  notes?: Note[];
  instances?: { name: string; state: string; onlyCopies?: string[] }[];
}

const RELOAD_MS = 5000;
const GROUPS_MAX = 20;
const DECISIONS = 4;
const SHOWN_MS = 3600_000;

async function load(signal: AbortSignal): Promise<{ shown: NodeGroup[]; total: number }> {
  const { groups = [] } = await get<{ groups?: NodeGroup[] }>("/v1/nodeGroups", {}, signal);
  // The list does not include the notes, so get each group separately.
  const shown = await Promise.all(
    groups.slice(0, GROUPS_MAX).map(({ name }) => get<NodeGroup>(`/v1/nodeGroups/${encodeSegment(name)}`, {}, signal)),
  );
  return { shown, total: groups.length };
}

/** Shows nothing if the cluster has no node groups. */
export function NodeGroups() {
  const { data, error, reload } = useData(load, "node groups");
  usePolling({ data, error, reload }, RELOAD_MS);
  if (!data?.total) return null;
  return (
    <section>
      <h2>Node groups</h2>
      {error && <p class="note">This may be out of date: {error.message}</p>}
      {data.shown.map((group) => <Group key={group.name} group={group} />)}
      {data.total > GROUPS_MAX && <p class="quiet">These are {GROUPS_MAX} of {count(data.total)} groups.</p>}
    </section>
  );
}

/** Returns the points of a step function: each value holds until the next note. */
function steps(notes: Note[], end: number, value: (note: Note) => number): [number, number][] {
  return notes.flatMap((note, index): [number, number][] => {
    const next = notes[index + 1];
    return [[Date.parse(note.time), value(note)], [next ? Date.parse(next.time) : end, value(note)]];
  });
}

function Group({ group }: { group: NodeGroup }) {
  const { notes = [], nodesMin = 0, nodesMax = 0 } = group;
  const end = Date.now();
  const start = Math.max(end - SHOWN_MS, Date.parse(notes[0]?.time ?? "") || end - SHOWN_MS);
  const shown = notes.filter((_, index) => Date.parse(notes[index + 1]?.time ?? "") > start || index === notes.length - 1);
  const last = notes.at(-1);
  const ready = (note: Note) => note.ready ?? 0;
  const wanted = (note: Note) => ready(note) + (note.starting ?? 0);
  const waiting = (note: Note) => note.waiting ?? 0;
  const decisions = notes.filter((note) => note.decisions?.length).slice(-DECISIONS).reverse();
  return (
    <article class="node-group">
      <header>
        <h3>{group.name}</h3>
        <span class="quiet">
          {nodesMin} to {plural(nodesMax, "node")} of the provider {group.provider}
          {last?.starting ? `, ${last.starting} starting` : ""}
          {last?.leaving ? `, ${last.leaving} leaving` : ""}
        </span>
      </header>
      {group.problem && <p class="note">The provider fails: {group.problem}</p>}
      {group.limit && <p class="note">It cannot grow: {group.limit}</p>}
      {group.instances?.filter((each) => each.onlyCopies?.length).map((each) => (
        <p class="note" key={each.name}>
          {each.name} {each.state === "INSTANCE_STATE_ENDING" ? "will be removed together with" : "stays, because it has"} the
          only copy of {each.onlyCopies?.join(", ")}.
        </p>
      ))}
      <div class="graphs">
        <Graph
          title="Nodes" points={steps(shown, end, ready)} wanted={steps(shown, end, wanted)} start={start}
          limit={nodesMax} format={count}
        />
        <Graph
          title="Waiting sandboxes" points={steps(shown, end, waiting)} start={start}
          limit={Math.max(...shown.map(waiting), 0)} before="at most" format={count}
        />
      </div>
      {decisions.length > 0 && (
        <ul class="decisions">
          {decisions.map((note) => (
            <li key={note.time}>
              <time dateTime={note.time} title={dateTime(note.time)}>{ago(note.time)}</time> {note.decisions?.join("; ")}
            </li>
          ))}
        </ul>
      )}
    </article>
  );
}
