// The first page: whether the cluster is healthy, and how its resources are used.
import { useEffect, useRef, useState } from "preact/hooks";
import { get, link, post } from "../api";
import { useCluster, useNodes } from "../cluster";
import { ago, bytes, cores, count, plural, until } from "../format";
import { describeLag } from "../history/protection";
import { attempt, notify } from "../notices";
import { Regions, useRegions } from "../regions";
import { useRole } from "../roles";
import { useClock, useData, usePolling } from "../state";
import type { Amounts, Cluster, Node, ControlNode } from "../types";
import { Dialog, Empty, Field, Heading, Loading, Menu, Meter, Problem, State } from "../ui";
import { DrainOutcomes } from "./drain_outcomes";
import { Events } from "./events";
import { NodeGroups } from "./node_groups";

const STATES = [
  "READY", "PENDING", "SCHEDULED", "STARTING", "PAUSED", "SAVED", "STOPPING", "STOPPED", "QUEUED",
  "FAILED", "LOST", "DELETING",
];

interface Overview {
  cluster: Cluster;
  nodes: Node[];
}

export function ClusterPage() {
  const { data: cluster, error } = useCluster();
  const { data: nodes, error: nodesError } = useNodes();
  const isOperator = useRole("OPERATOR");
  const problem = error ?? nodesError;
  if (!cluster || !nodes) {
    return <><Heading title="Cluster" />{problem ? <Problem error={problem} /> : <Loading />}<Regions /></>;
  }
  return (
    <>
      <Heading title="Cluster" />
      {/* Without updates, the last "healthy" may be long out of date. */}
      {problem ? <Problem error={problem} /> : <><Health cluster={cluster} nodes={nodes} /><Findings cluster={cluster} /></>}
      <Sandboxes counts={cluster.sandboxes ?? {}} />
      <Regions />
      <section>
        <h2>Nodes</h2>
        {nodes.length ? <Nodes nodes={nodes} /> : (
          <Empty title="No node runs sandboxes yet" line={isOperator ? "prism-agent --control=CONTROL_NODE:8008" : ""}>
            <p>{isOperator ? "Start" : "Ask an operator to start"} prism-agent on each machine that should run sandboxes.</p>
          </Empty>
        )}
      </section>
      {isOperator && <NodeGroups />}
      <div class="columns">
        <section>
          <h2>Control nodes</h2>
          <ControlNodes cluster={cluster} />
        </section>
        <section>
          <h2>Last events</h2>
          <Events cluster={cluster} nodes={nodes} />
        </section>
      </div>
    </>
  );
}

const isBroken = ({ runtimes = [] }: Node): boolean => runtimes.length > 0 && !runtimes.some((each) => each.ready);

function Health({ cluster, nodes }: Overview) {
  const problems = [...(cluster.warnings ?? [])];
  if (!cluster.leaderId) problems.unshift("The cluster has no leader. Changes wait until a majority of the control nodes is reachable.");
  for (const each of cluster.controlNodes ?? []) {
    if (!each.reachable) problems.push(`The control node ${each.name || each.id} does not answer.`);
  }
  for (const node of nodes) {
    if (node.state !== "NODE_STATE_READY") problems.push(`The node ${node.name} does not answer.`);
    else if (isBroken(node)) problems.push(`The node ${node.name} cannot run sandboxes.`);
    else if (node.shortage) problems.push(`The node ${node.name} takes no new sandboxes: it ${node.shortage}.`);
  }
  for (const region of useRegions()) {
    // With a leader, the cluster has its own warning.
    const isListed = problems.some((text) => text.startsWith(`region ${region.name} `));
    if (region.problem && !isListed) problems.push(`The region ${region.name} does not answer.`);
  }
  const topics = new Set(cluster.findings?.filter((each) => each.runbook).map((each) => each.topic));
  if (topics.size) problems.push(`See below: ${[...topics].join(", ")}.`);
  const leader = cluster.controlNodes?.find((each) => each.id === cluster.leaderId);
  return (
    <section class={`health ${problems.length ? "warn" : "good"}`} aria-live="polite">
      <strong>{problems.length ? "The cluster needs attention" : "The cluster is healthy"}</strong>
      {problems.length ? (
        <ul>{problems.map((text) => <li key={text}>{text}</li>)}</ul>
      ) : (
        <span>
          {leader?.name} leads {plural(cluster.controlNodes?.length, "control node")},
          and {plural(nodes.filter((node) => !node.cordoned).length, "node")} can run sandboxes.
        </span>
      )}
    </section>
  );
}

/** Shows whether the work is protected, what it waits for, and when a disk is full. */
function Findings({ cluster: { findings = [] } }: { cluster: Cluster }) {
  return (
    <dl class="findings">
      {[...new Set(findings.map((each) => each.topic))].map((topic) => (
        <div key={topic}>
          <dt>{topic}</dt>
          {findings.filter((each) => each.topic === topic).map(({ text, runbook }) => (
            <dd key={text} class={runbook ? "urgent" : ""}>{text}.{runbook && <small> What to do: {runbook}</small>}</dd>
          ))}
        </div>
      ))}
    </dl>
  );
}

function Sandboxes({ counts }: { counts: Record<string, number> }) {
  const total = Object.values(counts).reduce((sum, each) => sum + Number(each), 0);
  const isOperator = useRole("OPERATOR");
  // Only operators get links: the counts cover all projects, but other roles can list only their own.
  const listOf = (state: string) =>
    isOperator ? link("sandboxes", { ...(state && { state }), projects: "all" }) : undefined;
  // The tiles for READY and PENDING are shown even if their count is 0.
  const shown = STATES.filter((state) => ["READY", "PENDING"].includes(state) || (counts[state] ?? 0) > 0);
  return (
    <section class="tiles" aria-label="Sandboxes by state">
      <a class="tile" href={listOf("")}><b>{count(total)}</b><span>{isOperator ? "Sandboxes" : "In all projects"}</span></a>
      {shown.map((state) => (
        <a class="tile" key={state} href={listOf(state)}>
          <b>{count(counts[state])}</b><State of={state} />
        </a>
      ))}
    </section>
  );
}

function Nodes({ nodes }: { nodes: Node[] }) {
  const isOperator = useRole("OPERATOR");
  const [draining, setDraining] = useState<Node>();
  const act = (node: Node, verb: string) => attempt(() => post(`/v1/nodes/${node.id}:${verb}`));
  return (
    <div class="cards">
      {nodes.map((node) => {
        const broken = isBroken(node);
        return (
          <article class="card" key={node.id}>
            <header>
              <h3><a href={link("sandboxes", { node: node.name, ...(isOperator && { projects: "all" }) })}>{node.name}</a></h3>
              <State of={node.state} />
              {isOperator && (
                <Menu label={`Actions for ${node.name}`}>
                  {node.cordoned
                    ? <button type="button" onClick={() => act(node, "uncordon")}>{node.drainTime ? "End the drain" : "Accept new sandboxes"}</button>
                    : <button type="button" onClick={() => act(node, "cordon")}>Accept no new sandboxes</button>}
                  {!node.drainTime && <button type="button" class="danger" onClick={() => setDraining(node)}>Drain…</button>}
                </Menu>
              )}
            </header>
            <Resources node={node} />
            {node.state !== "NODE_STATE_READY" && <UnreachableNode node={node} />}
            {node.drainTime && <Drain node={node} until={node.drainTime} />}
            {node.cordoned && !node.drainTime && <p class="note">Accepts no new sandboxes.</p>}
            {node.protectionLag && <p class="note">{describeLag(node.protectionLag)}</p>}
            {broken && <p class="note">Cannot run sandboxes: {node.runtimes?.[0].message}</p>}
          </article>
        );
      })}
      {draining && (
        <Dialog
          title={`Drain ${draining.name}?`} action="Drain" isDangerous isWide
          onClose={() => setDraining(undefined)}
          onSubmit={async (form) => {
            const deadline = `${Number(form.get("minutes")) * 60}s`;
            await post(`/v1/nodes/${draining.id}:drain`, { deadline });
          }}
        >
          <p>
            The node gets no new sandboxes. All sandboxes move to other nodes with their files. Those that can be
            paused to disk, restored or rescheduled start again there. The others are stopped after this time.
          </p>
          <DrainOutcomes node={draining} />
          <OnlyCopies node={draining} />
          <Field label="Minutes">
            {(id) => <input id={id} name="minutes" type="number" min="0" max="10080" defaultValue="30" required />}
          </Field>
        </Dialog>
      )}
    </div>
  );
}

const RESOURCES = [["CPU", "cpuMillicores"], ["Memory", "memoryBytes"], ["Disk", "diskBytes"]] as const;

/** Shows the resource usage of a node, and below it the share of its capacity that sandboxes have reserved. */
function Resources({ node }: { node: Node }) {
  const { capacity = {}, allocated = {}, total = {} } = node;
  const used = node.state === "NODE_STATE_READY" ? node.used : undefined;
  const text = (kind: (typeof RESOURCES)[number][1], part: Amounts, whole: Amounts) => kind === "cpuMillicores"
    ? `${parseFloat(cores(part[kind]))} of ${cores(whole[kind])}`
    : `${bytes(part[kind])} of ${bytes(whole[kind])}`;
  return (
    <>
      {RESOURCES.map(([label, kind]) => (
        <Meter
          key={kind} label={label} used={used?.[kind] ?? 0} total={total[kind] ?? 0}
          text={used ? text(kind, used, total) : "unknown"}
        />
      ))}
      <Meter
        label="Sandboxes" used={node.sandboxes ?? 0} total={capacity.slots ?? 0}
        text={`${count(node.sandboxes)} of ${count(capacity.slots)}`}
      />
      <p class="machine">
        Reserved:{" "}
        {RESOURCES.map(([label, kind], index) => (
          <span key={kind} title={`${text(kind, allocated, capacity)} that the node offers`}>
            {index > 0 && " · "}
            {label} {Math.round((100 * (allocated[kind] ?? 0)) / (capacity[kind] || 1))}%
          </span>
        ))}
      </p>
    </>
  );
}

/** Shows how long a node has been unreachable. */
function UnreachableNode({ node }: { node: Node }) {
  useClock();
  return <p class="note">Last heard {ago(node.lastSeenTime)}. If it comes back, so do its sandboxes that have not moved.</p>;
}

/** Lists the data that would be lost with a node. GetNode returns this, but the list of nodes does not. */
function OnlyCopies({ node }: { node: Node }) {
  const { data, error, reload } = useData((signal) => get<Node>(`/v1/nodes/${node.id}`, {}, signal), node.id);
  usePolling({ data, error, reload }, 5000);
  if (error) return <p class="note">Cannot check whether data is still on this node: {error.message}</p>;
  if (!data) return <p class="note">Checking whether data is still on this node…</p>;
  if (!data.onlyCopies?.length && !data.moving && !data.staying?.length) {
    return data.drainTime && !data.sandboxes ? <p class="note good" role="status">Drained. You can stop this node.</p> : null;
  }
  return (
    <p class="note">
      {!!data.onlyCopies?.length && `It has the only copy of ${data.onlyCopies.join(", ")}. `}
      {!!data.moving && `Moving to other nodes: ${plural(data.moving, "item")}. `}
      {data.staying?.map((each) => `Cannot move ${each}. `)}
      A drain moves snapshots, images, volumes and stopped sandboxes to other nodes if it can. Keep the node's disk until nothing is listed here.
    </p>
  );
}

/** Shows the progress of a drain, and notifies the user when the last sandbox has left. */
function Drain({ node, until: end }: { node: Node; until: string }) {
  useClock();
  const remaining = node.sandboxes ?? 0;
  // The cluster does not record the initial number of sandboxes, so the bar uses the highest number seen here.
  const highest = useRef(remaining);
  const before = useRef(remaining);
  highest.current = Math.max(highest.current, remaining);
  useEffect(() => {
    if (before.current && !remaining) notify(`${node.name} has no sandboxes any more.`);
    before.current = remaining;
  }, [remaining]);
  if (!remaining) return <OnlyCopies node={node} />;
  const isOver = Date.parse(end) <= Date.now();
  return (
    <div class="drain">
      <Meter label="Drain" used={highest.current - remaining} total={highest.current} text={`${plural(remaining, "sandbox")} left`} />
      <p class="note">{isOver ? "The remaining sandboxes are being stopped." : `Sandboxes that still run are stopped ${until(end)}.`}</p>
    </div>
  );
}

/** Describes the replication lag of a control node. Without a leader, the lag is unknown. */
function lag(each: ControlNode, controlNodes: ControlNode[]): string {
  if (!each.reachable) return `Last heard ${ago(each.lastContactTime)}`;
  const stored = each.matchIndex ?? 0;
  if (!stored) return "Answers";
  const behind = Math.max(...controlNodes.map((each) => each.matchIndex ?? 0)) - stored;
  return behind > 0 ? `${plural(behind, "change")} behind` : "Up to date";
}

function ControlNodes({ cluster }: { cluster: Cluster }) {
  useClock();
  const { controlNodes = [] } = cluster;
  return (
    <table>
      <thead><tr><th>Name</th><th>Role</th><th>State</th></tr></thead>
      <tbody>
        {controlNodes.map((each) => (
          <tr key={each.id}>
            <td title={each.apiAddress}>{each.name || each.id}</td>
            <td>{each.id === cluster.leaderId ? "Leader" : each.role === "CONTROL_NODE_ROLE_LEARNER" ? "Joining" : "Follower"}</td>
            <td>
              <span class={`state ${each.reachable ? "good" : "bad"}`}>{lag(each, controlNodes)}</span>
            </td>
          </tr>
        ))}
      </tbody>
    </table>
  );
}
