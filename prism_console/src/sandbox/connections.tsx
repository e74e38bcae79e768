// What a sandbox has connected to, and what was refused.
import { useState } from "preact/hooks";
import { get, part } from "../api";
import { ago, bytes, count, dateTime, plural } from "../format";
import { useData, useInterval } from "../state";
import type { Connection, ConnectionLog, Sandbox } from "../types";
import { Empty, Loading, Problem } from "../ui";
import { NotRunning } from "./not_running";

/** States in which the node has the log. */
const ON_NODE = ["READY", "PAUSED", "SAVED", "STOPPING", "STOPPED", "QUEUED", "FAILED"];
/** Bytes change with each packet, so there is no stream of changes. */
const RELOAD_MS = 5000;

export function Connections({ box }: { box: Sandbox }) {
  if (ON_NODE.includes(box.state.replace("SANDBOX_STATE_", ""))) return <Log box={box} />;
  return <NotRunning box={box} title="Its connections cannot be shown now" />;
}

function Log({ box }: { box: Sandbox }) {
  const [onlyRefused, setOnlyRefused] = useState(false);
  const path = `/v1/sandboxes/${part(box.id)}/connections`;
  const { data, error, reload } = useData((signal) => get<ConnectionLog>(path, { onlyRefused }, signal), `${box.id} ${onlyRefused}`);
  useInterval(reload, RELOAD_MS);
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
          The log had no room for {!onlyRefused && `${plural(dropped.allowedCount, "allowed connection")} (${bytes(dropped.sentBytes)} sent, ${bytes(dropped.receivedBytes)} received) and `}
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
          <tbody>{connections.map((each) => <Row of={each} />)}</tbody>
        </table>
      )}
    </>
  );
}

function Row({ of }: { of: Connection }) {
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
        {of.allowOption && <>Needs <code>{of.allowOption}</code></>}
        {notes.filter(Boolean).map((note) => <small>{note}</small>)}
      </td>
    </tr>
  );
}
