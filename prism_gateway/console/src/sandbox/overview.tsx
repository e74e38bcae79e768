// The facts of a sandbox.
import { useState } from "preact/hooks";
import { ago, bytes, cores, count, dateTime, PRIORITIES, shortImage, until, word } from "../format";
import { ownLabels, publicPorts } from "../labels";
import { useRole } from "../roles";
import type { Sandbox } from "../types";
import { whyNotRunning } from "./not_running";
import { Ports } from "./ports";
import { type Sample, Usage } from "./usage";

/** Why a sandbox waits: each node's own reason. */
function Waiting({ box }: { box: Sandbox }) {
  return (
    <section class="problem busy">
      <h2>Why it waits</h2>
      {(box.explanation?.length ? box.explanation : [box.message]).map((each) => <p key={each}>{each}</p>)}
      {!!box.placement?.length && (
        <table>
          <thead><tr><th>Node</th><th>Reason</th></tr></thead>
          <tbody>
            {box.placement.map((each) => (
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

/** What happens when another sandbox takes its place, unless it keeps its files. */
const ON_PREEMPTION: Record<string, string> = {
  ON_PREEMPTION_REQUEUE: "starts again on any node, without its files",
  ON_PREEMPTION_DELETE: "is deleted",
};

function Facts({ box }: { box: Sandbox }) {
  const [isComplete, setComplete] = useState(false);
  const { spec = {} } = box;
  const names = spec.network?.allowDns?.map((each) => each.name).join(", ");
  const facts: [string, string | 0 | undefined, string?][] = [
    ["Image", shortImage(spec.image || "host"), spec.image],
    ["Node", box.nodeName],
    ["Created", ago(box.createTime), dateTime(box.createTime)],
    ["Will be deleted", box.expireTime && until(box.expireTime), dateTime(box.expireTime)],
    ["Network", spec.network?.mode === "NETWORK_MODE_EGRESS" ? `may connect to ${names || "some addresses"}` : "none"],
    ["Volumes", spec.volumes?.map((each) => `${each.name} in ${each.path}`).join(", ")],
    ["Devices", Object.entries(spec.devices ?? {}).map(([kind, number]) => `${number} ${kind}`).join(", ")],
    ["Priority", spec.priority ? priorityName(spec.priority) : ""],
    ["On preemption", ON_PREEMPTION[spec.onPreemption ?? ""]],
    ["Preemption", box.preemption],
    ["Public ports", publicPorts(spec.labels).join(", ")],
    ["Labels", ownLabels(spec.labels).map((pair) => pair.join("=")).join(", ")],
  ];
  const others: typeof facts = [
    ["Id", box.id],
    ["Runtime", box.runtime],
    ["Processes at most", count(spec.limits?.processesMax)],
    ["Reserved memory", spec.limits?.reservedMemoryBytes && bytes(spec.limits.reservedMemoryBytes)],
    ["Reserved CPU", spec.limits?.reservedCpuMillicores && cores(spec.limits.reservedCpuMillicores)],
    ["Ready since", box.readyTime && ago(box.readyTime), dateTime(box.readyTime)],
    ["Placed", `${count(box.generation)} times`],
    ["Why there", box.nodeName && box.explanation?.join(" ")],
    ["Killed for memory", box.usage?.oomKills && `${count(box.usage.oomKills)} processes`],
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

export function Overview({ box, samples }: { box: Sandbox; samples: Sample[] }) {
  const mayUse = useRole("USER");
  const state = box.state.replace("SANDBOX_STATE_", "");
  const isAlive = state === "READY" || state === "PAUSED";
  return (
    <>
      {state === "PENDING" && <Waiting box={box} />}
      {state !== "PENDING" && box.reason && (
        <div class={`problem ${state === "SCHEDULED" || state === "STARTING" ? "busy" : ""}`}>
          <p>{box.message || word(box.reason, "")}</p>
          {state === "LOST" && <p class="quiet">{whyNotRunning(box)}</p>}
        </div>
      )}
      {isAlive && <Usage box={box} samples={samples} />}
      <div class="columns">
        <Facts box={box} />
        {mayUse && isAlive && <Ports box={box} />}
      </div>
    </>
  );
}
