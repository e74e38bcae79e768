// The overview tab of a sandbox.
import { useState } from "preact/hooks";
import { ago, bytes, cores, count, dateTime, plural, PRIORITIES, sentence, shortImage, until, enumLabel } from "../format";
import { ProtectionWarning } from "../history/protection";
import { userLabels, publicPorts } from "../labels";
import { useRole } from "../roles";
import type { Sandbox } from "../types";
import { describeIdle } from "./idle";
import { whyNotRunning } from "./not_running";
import { Ports } from "./ports";
import { type Sample, Usage } from "./usage";

/** Shows why a sandbox is pending, with the reason for each node. */
function Waiting({ sandbox }: { sandbox: Sandbox }) {
  return (
    <section class="problem busy">
      <h2>Why it waits</h2>
      {(sandbox.explanation?.length ? sandbox.explanation : [sandbox.message]).map((each) => <p key={each}>{sentence(each ?? "")}</p>)}
      {!!sandbox.placement?.length && (
        <table>
          <thead><tr><th>Node</th><th>Reason</th></tr></thead>
          <tbody>
            {sandbox.placement.map((each) => (
              <tr key={each.nodeId}><td>{each.nodeName}</td><td>{each.reason}</td></tr>
            ))}
          </tbody>
        </table>
      )}
    </section>
  );
}

const priorityName = (priority: number): string =>
  Object.keys(PRIORITIES).find((name) => PRIORITIES[name] === priority) ?? count(priority);

/** Descriptions of the preemption policies. The default policy, which keeps the files, is not shown. */
const ON_PREEMPTION: Record<string, string> = {
  ON_PREEMPTION_REQUEUE: "starts again on any node, without its files",
  ON_PREEMPTION_DELETE: "is deleted",
};

/** Descriptions of the policies for the loss of a node. The default policy is not shown. */
const ON_NODE_LOSS: Record<string, string> = {
  ON_NODE_LOSS_RESCHEDULE: "starts again on another node, without its files",
  ON_NODE_LOSS_RESTORE: "continues on another node",
};

function Facts({ sandbox }: { sandbox: Sandbox }) {
  const [isComplete, setComplete] = useState(false);
  const { spec = {} } = sandbox;
  const { allow = [], allowDns = [] } = spec.network ?? {};
  const targets = [...new Set([...allowDns, ...allow].map((each) => each.name || each.cidr))].join(", ");
  const reaches = [
    spec.network?.mode === "NETWORK_MODE_EGRESS" && targets,
    spec.network?.private && "its private network",
  ].filter(Boolean).join(" and ");
  const expireTime = sandbox.state === "SANDBOX_STATE_DELETED" ? undefined : sandbox.expireTime;
  const keepsFiles = sandbox.canSaveMemory && spec.onPreemption === "ON_PREEMPTION_REQUEUE";
  const onPreemption = ON_PREEMPTION[spec.onPreemption ?? ""];
  const lastActivity = [sandbox.lastActivityTime, sandbox.usage?.lastActivityTime].filter(Boolean).sort().pop();
  const facts: [string, string | 0 | undefined, string?][] = [
    ["Image", shortImage(spec.image || "host"), spec.image],
    ["Node", sandbox.nodeName],
    ["Created", ago(sandbox.createTime), dateTime(sandbox.createTime)],
    ["Will be deleted", expireTime && until(expireTime), dateTime(expireTime)],
    ["When idle", describeIdle(spec)],
    ["Last activity", lastActivity && ago(lastActivity), dateTime(lastActivity)],
    ["Network", reaches ? `may connect to ${reaches}` : "none"],
    ["Volumes", spec.volumes?.map((each) => `${each.name} in ${each.path}`).join(", ")],
    ["Devices", Object.entries(spec.devices ?? {}).map(([kind, number]) => `${number} ${kind}`).join(", ")],
    ["Priority", spec.priority ? priorityName(spec.priority) : ""],
    ["On node loss", ON_NODE_LOSS[spec.onNodeLoss ?? ""]],
    ["Not restorable", spec.unprotectedReason],
    ["On preemption", keepsFiles ? `${onPreemption} if it is in a gang` : onPreemption],
    ["Preemption", sandbox.preemption],
    ["Public ports", publicPorts(spec.labels).join(", ")],
    ["Labels", userLabels(spec.labels).map((pair) => pair.join("=")).join(", ")],
  ];
  const others: typeof facts = [
    ["Id", sandbox.id],
    ["Runtime", sandbox.runtime],
    ["Process limit", count(spec.limits?.processesMax)],
    ["Reserved memory", spec.limits?.reservedMemoryBytes && bytes(spec.limits.reservedMemoryBytes)],
    ["Reserved CPU", spec.limits?.reservedCpuMillicores && cores(spec.limits.reservedCpuMillicores)],
    ["Became ready", sandbox.readyTime && ago(sandbox.readyTime), dateTime(sandbox.readyTime)],
    ["Started", sandbox.epoch === 1 && !sandbox.readyTime ? "" : plural(sandbox.epoch, "time")],
    ["Explanation", sandbox.nodeName && sandbox.explanation?.join(" ")],
    ["Killed for memory", sandbox.usage?.oomKills && plural(sandbox.usage.oomKills, "process")],
    ["Variables", Object.keys(spec.env ?? {}).join(", ")],
  ];
  return (
    <section>
      <h2>Facts</h2>
      <dl class="facts">
        {[...facts, ...(isComplete ? others : [])].filter(([, value]) => value).map(([title, value, note]) => (
          <div key={title}><dt>{title}</dt><dd title={note}>{value}</dd></div>
        ))}
      </dl>
      <button type="button" class="plain" onClick={() => setComplete(!isComplete)}>
        {isComplete ? "Show less" : "Show all"}
      </button>
    </section>
  );
}

export function Overview({ sandbox, samples }: { sandbox: Sandbox; samples: Sample[] }) {
  const mayUse = useRole("USER");
  const state = sandbox.state.replace("SANDBOX_STATE_", "");
  const isAlive = state === "READY" || state === "PAUSED";
  const hasSteps = parseFloat(sandbox.spec?.history ?? "") > 0 && !!sandbox.epoch;
  return (
    <>
      {state === "PENDING" && <Waiting sandbox={sandbox} />}
      {state !== "PENDING" && sandbox.reason && (
        <div class={`problem ${state === "SCHEDULED" || state === "STARTING" ? "busy" : ""}`}>
          <p>{sentence(sandbox.message || enumLabel(sandbox.reason, ""))}</p>
          {state === "LOST" && <p class="quiet">{whyNotRunning(sandbox)}</p>}
        </div>
      )}
      {hasSteps && <ProtectionWarning sandboxId={sandbox.id} shown={sandbox.message} />}
      {isAlive && <Usage sandbox={sandbox} samples={samples} />}
      <div class="columns">
        <Facts sandbox={sandbox} />
        {mayUse && isAlive && <Ports sandbox={sandbox} />}
      </div>
    </>
  );
}
