// The allowed and the refused connections of a sandbox.
import { useState } from "preact/hooks";
import { address, get, encodeSegment, request } from "../api";
import { ago, bytes, count, dateTime, plural } from "../format";
import { attempt } from "../notices";
import { useRole } from "../roles";
import { useData, usePolling } from "../state";
import type { Connection, ConnectionLog, NetworkRule, Sandbox } from "../types";
import { Empty, Loading, Problem } from "../ui";
import { NotRunning } from "./not_running";

/** States in which the node has the log. */
const ON_NODE = ["READY", "PAUSED", "SAVED", "STOPPING", "STOPPED", "QUEUED", "FAILED"];
/** Polling interval. There is no watch, because the byte counts change with each packet. */
const RELOAD_MS = 5000;

export function Connections({ sandbox }: { sandbox: Sandbox }) {
  if (ON_NODE.includes(sandbox.state.replace("SANDBOX_STATE_", ""))) return <Log sandbox={sandbox} />;
  return <NotRunning sandbox={sandbox} title="Its connections cannot be shown now" />;
}

function Log({ sandbox }: { sandbox: Sandbox }) {
  const [onlyRefused, setOnlyRefused] = useState(false);
  const path = `/v1/sandboxes/${encodeSegment(sandbox.id)}/connections`;
  const { data, error, reload } = useData((signal) => get<ConnectionLog>(path, { onlyRefused }, signal), `${sandbox.id} ${onlyRefused}`);
  usePolling({ data, error, reload }, RELOAD_MS);
  const { connections = [], dropped } = data ?? {};
  return (
    <>
      <label class="check">
        <input type="checkbox" checked={onlyRefused} onChange={(event) => setOnlyRefused(event.currentTarget.checked)} />
        Only what was refused
      </label>
      {error && <Problem error={error} retry={reload} />}
      {!data && !error && <Loading />}
      {data && !connections.length && <Empty title={onlyRefused ? "Nothing was refused" : "No connections to other machines"} />}
      {dropped && (
        <p class="quiet">
          The log was full, and omits {!onlyRefused && `${plural(dropped.allowedCount, "allowed connection")} (${bytes(dropped.sentBytes)} sent, ${bytes(dropped.receivedBytes)} received) and `}
          {plural(dropped.refusedCount, "refused connection")}.
        </p>
      )}
      {connections.length > 0 && (
        <table class="list connections">
          <thead>
            <tr>
              <th>Destination</th><th class="wide">Protocol</th><th class="wide">Count</th><th class="wide">Sent</th>
              <th class="wide">Received</th><th class="wide">Last</th><th>Result</th><th>Rule</th>
            </tr>
          </thead>
          <tbody>{connections.map((each) => <Row key={`${each.name} ${each.address} ${each.port} ${each.protocol} ${each.rule} ${each.allowOption} ${each.detail} ${each.url}`} of={each} sandbox={sandbox} />)}</tbody>
        </table>
      )}
    </>
  );
}

/** Matches an option for one name or address. The sandbox controls the name, so a pattern or a range gets no button. */
const OPTION = /^--allow(?:-dns (?<name>[\w.-]+)| \[(?<ipv6>[\da-f:.]+)\]| (?<ip>[\d.]+|[\da-f]*:[\da-f]*:[\da-f:.]*))(?::(?<port>\d+))?(?<udp>\/udp)?$/;

function ruleOf(option: string): NetworkRule | undefined {
  const found = OPTION.exec(option)?.groups;
  if (!found) return undefined;
  const ip = found.ipv6 ?? found.ip;
  return {
    ...(found.name ? { name: found.name } : { cidr: `${ip}/${ip.includes(":") ? 128 : 32}` }),
    ports: found.port ? [{ first: Number(found.port) }] : [],
    protocol: found.udp ? "TRANSPORT_PROTOCOL_UDP" : "TRANSPORT_PROTOCOL_UNSPECIFIED",
  };
}

/** Returns whether a rule is for the same name or address as `wanted`, and allows its port. */
function covers(rule: NetworkRule, wanted: NetworkRule): boolean {
  if (rule.name !== wanted.name || rule.cidr !== wanted.cidr) return false;
  const port = wanted.ports?.[0]?.first;
  if (!port) return true; // a lookup or a ping
  const hasPort = !rule.ports?.length || rule.ports.some(({ first, last }) => first <= port && port <= (last || first));
  return hasPort && ["TRANSPORT_PROTOCOL_UNSPECIFIED", wanted.protocol].includes(rule.protocol);
}

/** Shows the option that would allow a refused connection. The entry stays in the log after the rule is added. */
function MissingRule({ option, sandbox }: { option: string; sandbox: Sandbox }) {
  const mayUse = useRole("USER");
  const rule = ruleOf(option);
  const { allow = [], allowDns = [] } = sandbox.spec?.network ?? {};
  if (rule && [...allow, ...allowDns].some((each) => covers(each, rule))) return <>Allowed since then</>;
  const target = option.split(" ")[1];
  const add = () =>
    attempt(() => request("PATCH", address(`/v1/sandboxes/${encodeSegment(sandbox.id)}`), { [rule?.name ? "addAllowDns" : "addAllow"]: [rule] }), `${sandbox.name} may now reach ${target}`);
  return (
    <>
      Needs <code>{option}</code> {mayUse && rule && <button type="button" aria-label={`Allow ${target}`} onClick={add}>Allow</button>}
    </>
  );
}

function Row({ of, sandbox }: { of: Connection; sandbox: Sandbox }) {
  const host = of.name || of.address || "";
  const isRefused = of.result === "CONNECTION_RESULT_REFUSED";
  const notes = [of.url, of.detail, of.failedCount && `${count(of.failedCount)} failed`, of.cachedBytes && `${bytes(of.cachedBytes)} cached`];
  return (
    <tr>
      <td class="long">
        <span class="mono">{of.port ? `${host.includes(":") ? `[${host}]` : host}:${of.port}` : host}</span>
        {of.name && of.address && <small>{of.address}</small>}
      </td>
      <td class="wide">{of.protocol.replace("CONNECTION_PROTOCOL_", "")}</td>
      <td class="wide">{count(of.count)}</td>
      <td class="wide">{!!of.sentBytes && bytes(of.sentBytes)}</td>
      <td class="wide">{!!of.receivedBytes && bytes(of.receivedBytes)}</td>
      <td class="wide" title={`First: ${dateTime(of.firstTime)}`}>{ago(of.lastTime)}</td>
      <td><span class={`state ${isRefused ? "bad" : "good"}`}>{isRefused ? "Refused" : "Allowed"}</span></td>
      <td class="long">
        {of.rule && <code>{of.rule}</code>}
        {of.allowOption && <MissingRule option={of.allowOption} sandbox={sandbox} />}
        {notes.filter(Boolean).map((note) => <small>{note}</small>)}
      </td>
    </tr>
  );
}
