// The commands that run or ran in a sandbox.
import { useState } from "preact/hooks";
import { fullName, link, encodeSegment, post } from "../api";
import { ago, dateTime, escapeControls } from "../format";
import { attempt } from "../notices";
import { useRole } from "../roles";
import { useClock } from "../state";
import type { ExecInfo, Sandbox } from "../types";
import { Empty, Loading, Menu, Problem } from "../ui";
import { useWatch } from "../watch";
import { storeTerminal, SHELL } from "./kept_terminal";
import { NotRunning, whyNotRunning } from "./not_running";

/** States in which the node has the list of commands. */
const ON_NODE = ["READY", "PAUSED", "SAVED", "STOPPING", "STOPPED", "FAILED"];

/** Returns the command line, or "Terminal" for the shells that the console starts. */
const describe = ({ argv = [], execId }: ExecInfo): string =>
  argv.join() === SHELL.join() ? "Terminal" : escapeControls(argv.join(" ")) || execId;

function result(exec: ExecInfo): [string, string] {
  if (exec.running) return ["good", "Running"];
  if (!exec.exit) return ["still", "No status"];
  const { exitCode = 0, reason } = exec.exit;
  if (exitCode === 0) return ["still", "Done"];
  return ["bad", reason ? reason.replaceAll("_", " ").toLowerCase() : `Exit status ${exitCode}`];
}

export function Execs({ sandbox }: { sandbox: Sandbox }) {
  const mayUse = useRole("USER");
  const path = `/v1/sandboxes/${encodeSegment(sandbox.id)}/execs`;
  const [known, setKnown] = useState<Map<string, ExecInfo>>();
  const state = sandbox.state.replace("SANDBOX_STATE_", "");
  const isOnNode = ON_NODE.includes(state);
  // The watch ends when the sandbox stops.
  const error = useWatch<{ execs?: ExecInfo[] }>(isOnNode ? `${sandbox.id} ${state}` : undefined, {
    path: `${path}:watch`,
    onMessages: (messages, isNew) => setKnown((old) => {
      const execs = messages.flatMap((each) => each.execs ?? []);
      return new Map([...(isNew || !old ? [] : old), ...execs.map((each) => [each.execId, each] as const)]);
    }),
  });
  useClock();
  if (!known && isOnNode) return error ? <Problem error={error} /> : <Loading />;
  const execs = [...(known?.values() ?? [])].reverse();
  if (!execs.length && !isOnNode && whyNotRunning(sandbox)) return <NotRunning sandbox={sandbox} title="Its commands cannot be shown now" />;
  if (!execs.length) {
    return (
      <Empty title="Nothing has run yet" line={`prismctl exec ${fullName(sandbox)} uname -a`}>
        {mayUse && <p>Open a terminal, or run a command from your own machine.</p>}
      </Empty>
    );
  }
  const signal = (exec: ExecInfo, number: number) => () =>
    attempt(() => post(`${path}/${encodeSegment(exec.execId)}:kill`, { signal: number }));
  const attach = (exec: ExecInfo) => () => {
    // The output so far counts as a replay, so that the terminal does not answer old queries of programs.
    storeTerminal(sandbox.id, { execId: exec.execId, sequence: exec.sequence ?? 0 });
    location.hash = link(`sandboxes/${sandbox.id}/terminal`);
  };
  return (
    <table class="list">
      <thead><tr><th>Command</th><th>Result</th><th class="wide">Started</th><th><span class="hidden">Actions</span></th></tr></thead>
      <tbody>
        {execs.map((exec) => {
          const [tone, text] = result(exec);
          return (
            <tr key={exec.execId}>
              <td class="mono cut" title={escapeControls(exec.argv?.join(" ") ?? "")}>{describe(exec)}</td>
              <td><span class={`state ${tone}`}>{text}</span></td>
              <td class="wide" title={dateTime(exec.startTime)}>{ago(exec.startTime)}</td>
              <td class="end">
                {mayUse && exec.running && (
                  <Menu label={`Actions for ${exec.execId}`}>
                    {exec.hasTerminal && <button type="button" onClick={attach(exec)}>Open in the terminal</button>}
                    <button type="button" onClick={signal(exec, 15)}>End (SIGTERM)</button>
                    <button type="button" class="danger" onClick={signal(exec, 9)}>Kill (SIGKILL)</button>
                  </Menu>
                )}
              </td>
            </tr>
          );
        })}
      </tbody>
    </table>
  );
}
