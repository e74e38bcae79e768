// The last events of the cluster: elections, nodes that come and go, and changes of sandboxes.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { get, link, otherProject } from "../api";
import { ago, dateTime } from "../format";
import { useRole } from "../roles";
import { useClock, useData } from "../state";
import type { Cluster, Node, Sandbox } from "../types";
import { State } from "../ui";
import { useChanges } from "../watch";

const SHOWN = 8;
/** This many elections, losses and failures stay in the list, even if there are newer events. */
const IMPORTANT_SHOWN = 4;
const CHANGES_KEPT = 100;
/** How many revisions back the list begins. */
const HISTORY = 100;
const FAILED = ["SANDBOX_STATE_FAILED", "SANDBOX_STATE_LOST"];

interface Event {
  key: string;
  time: string;
  isImportant: boolean;
  subject: ComponentChildren;
  state: ComponentChildren;
}

const changeTime = (sandbox: Sandbox): string =>
  [sandbox.createTime, sandbox.scheduleTime, sandbox.readyTime, sandbox.endTime].filter(Boolean).sort().pop() ?? "";

function sandboxEvent(sandbox: Sandbox, project: string): Event {
  return {
    key: sandbox.id,
    time: changeTime(sandbox),
    isImportant: FAILED.includes(sandbox.state),
    subject: <a href={link(`sandboxes/${sandbox.id}`, {}, project || undefined)}>{sandbox.name}</a>,
    state: <State of={sandbox.state} note={sandbox.message} />,
  };
}

function nodeEvent(node: Node): Event {
  const isReady = node.state === "NODE_STATE_READY";
  return {
    key: node.id,
    time: (isReady ? node.createTime : node.lastSeenTime) ?? "",
    isImportant: !isReady,
    subject: <>{node.name}<span class="label">node</span></>,
    state: isReady ? <span class="state good">Joined</span> : <State of={node.state} />,
  };
}

/** Returns the last loss of a node that has come back. */
function pastLoss(node: Node): Event[] {
  if (!node.lastLossTime || node.state === "NODE_STATE_LOST") return [];
  const state = <span class="state warn">Was lost, is back</span>;
  return [{ ...nodeEvent(node), key: `loss of ${node.id}`, time: node.lastLossTime, isImportant: true, state }];
}

function election({ controlNodes = [], leaderId, leaderTime }: Cluster): Event[] {
  const leader = controlNodes.find((each) => each.id === leaderId);
  if (!leader || !leaderTime) return [];
  return [{
    key: leader.id,
    time: leaderTime,
    isImportant: true,
    subject: <>{leader.name}<span class="label">control node</span></>,
    state: <span class="state good">Elected</span>,
  }];
}

/** Returns the newest events in order. Some rows are reserved for important events. */
function choose(events: Event[]): Event[] {
  const sorted = events.filter(({ time }) => time).sort((a, b) => (a.time < b.time ? 1 : -1));
  const important = sorted.filter((each) => each.isImportant).slice(0, IMPORTANT_SHOWN);
  const others = sorted.filter((each) => !important.includes(each)).slice(0, SHOWN - important.length);
  return sorted.filter((each) => important.includes(each) || others.includes(each));
}

/** Returns sandboxes that have failed or were lost, even if that was long ago. */
function useFailures({ sandboxes: counts = {} }: Cluster, allProjects: boolean): Sandbox[] {
  const query = { states: FAILED, newestFirst: true, pageSize: IMPORTANT_SHOWN, allProjects };
  const key = `${counts.FAILED ?? 0} ${counts.LOST ?? 0}`;
  const load = async (signal: AbortSignal): Promise<{ sandboxes?: Sandbox[] }> =>
    key === "0 0" ? {} : get("/v1/sandboxes", query, signal);
  return useData(load, key).data?.sandboxes ?? [];
}

export function Events({ cluster, nodes }: { cluster: Cluster; nodes: Node[] }) {
  useClock();
  const allProjects = useRole("OPERATOR");
  const [start, setStart] = useState(Math.max(1, (cluster.revision ?? 0) - HISTORY));
  const [changes, setChanges] = useState<Sandbox[]>([]);
  useChanges(
    start, { allProjects },
    (sandboxes) => setChanges((old) => {
      const ids = new Set(sandboxes.map((each) => each.id));
      return [...old.filter((each) => !ids.has(each.id)), ...sandboxes].slice(-CHANGES_KEPT);
    }),
    () => setStart(cluster.revision || 1),
  );
  const sandboxes = new Map([...useFailures(cluster, allProjects), ...changes].map((each) => [each.id, each]));
  const events = choose([
    ...[...sandboxes.values()].map((sandbox) => sandboxEvent(sandbox, allProjects ? otherProject(sandbox) : "")),
    ...nodes.map(nodeEvent),
    ...nodes.flatMap(pastLoss),
    ...election(cluster),
  ]);
  return (
    <table>
      <tbody>
        {events.map((each) => (
          <tr key={each.key}>
            <td>{each.subject}</td>
            <td>{each.state}</td>
            <td class="quiet end" title={dateTime(each.time)}>{ago(each.time)}</td>
          </tr>
        ))}
      </tbody>
    </table>
  );
}
