// The output of all commands of a sandbox, as it is written.
import { useEffect, useRef, useState } from "preact/hooks";
import { fullName, encodeSegment, watch } from "../api";
import { retryMs, toApiError } from "../state";
import type { Sandbox } from "../types";
import { Empty, Problem } from "../ui";

const LINES_MAX = 5000;
/** Of a longer line, only the end is kept. A progress bar can write to one line for hours. */
const LINE_LENGTH_MAX = 20_000;
const SHOW_MS = 100;
/** States in which a sandbox has output, but no program can add to it. */
const INACTIVE = ["SAVED", "STOPPED", "QUEUED", "FAILED"];
/** Colours and movements of the cursor, which mean nothing outside of a terminal. */
const CONTROLS = /\x1b(?:\[[0-9;?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-_])|[\x00-\x08\x0b-\x1f\x7f]/g;

interface Line {
  number: number;
  text: string;
  time: string;
  isError: boolean;
}

interface Output {
  execId: string;
  time: string;
  stream?: string;
  data?: string;
}

const textOf = (line: Line): string => line.text.replace(CONTROLS, "");

export const fromBase64 = (text: string): Uint8Array =>
  Uint8Array.from(atob(text), (each) => each.charCodeAt(0));

/** Assembles the chunks of each output stream into lines. */
class Lines {
  all: Line[] = [];
  private count = 0;
  private readonly open = new Map<string, { decoder: TextDecoder; line?: Line }>();

  add(output: Output): void {
    const key = `${output.execId} ${output.stream}`;
    const source = this.open.get(key) ?? { decoder: new TextDecoder() };
    this.open.set(key, source);
    const text = source.decoder.decode(fromBase64(output.data ?? ""), { stream: true });
    const parts = text.split("\n");
    parts.forEach((part, index) => {
      const isLast = index === parts.length - 1;
      if (source.line) source.line.text += part;
      else if (part || !isLast) {
        source.line = {
          number: ++this.count, text: part, time: output.time, isError: output.stream === "OUTPUT_STREAM_STDERR",
        };
        this.all.push(source.line);
      }
      if (source.line && source.line.text.length > LINE_LENGTH_MAX) {
        source.line.text = `[…] ${source.line.text.slice(-LINE_LENGTH_MAX)}`;
      }
      if (!isLast) source.line = undefined;
    });
    if (this.all.length > LINES_MAX * 1.2) this.all = this.all.slice(-LINES_MAX);
  }
}

export function Logs({ sandbox }: { sandbox: Sandbox }) {
  const [, setRenderCount] = useState(0);
  const current = useRef(new Lines());
  const lines = current.current;
  const [error, setError] = useState<unknown>();
  const [filter, setFilter] = useState("");
  const [isFollowing, setFollowing] = useState(true);
  const element = useRef<HTMLPreElement>(null);
  const state = sandbox.state.replace("SANDBOX_STATE_", "");
  const hasOutput = !["PENDING", "SCHEDULED", "DELETED"].includes(state);
  const follow = !INACTIVE.includes(state);
  useEffect(() => {
    if (!hasOutput) return;
    const controller = new AbortController();
    let timer = 0;
    const showSoon = () => {
      timer ||= window.setTimeout(() => {
        timer = 0;
        setRenderCount((old) => old + 1);
      }, SHOW_MS);
    };
    let retryTimer = 0;
    let failures = 0;
    const run = async () => {
      // After an interruption, read all output again, so that no line is missing or duplicated.
      const found = new Lines();
      const onOutput = (output: Output) => {
        found.add(output);
        current.current = found;
        showSoon();
      };
      try {
        const path = `/v1/sandboxes/${encodeSegment(sandbox.id)}/logs`;
        await watch<Output>(path, { follow, tailLines: LINES_MAX }, controller.signal, onOutput, () => {
          failures = 0;
          setError(undefined);
        });
      } catch (failure) {
        if (controller.signal.aborted) return;
        // SANDBOX_GONE is not shown as an error: the sandbox has ended, and its output is complete.
        if (toApiError(failure).reason !== "SANDBOX_GONE") setError(failure);
        if (toApiError(failure).isTransient) retryTimer = window.setTimeout(run, retryMs(++failures));
      }
    };
    void run();
    return () => {
      controller.abort();
      clearTimeout(timer);
      clearTimeout(retryTimer);
    };
    // The stream ends with the sandbox's programs, so each start needs a new one.
  }, [sandbox.id, sandbox.epoch, state]);
  useEffect(() => {
    if (isFollowing) element.current?.scrollTo(0, element.current.scrollHeight);
  });
  const shown = filter ? lines.all.filter((line) => textOf(line).includes(filter)) : lines.all;
  return (
    <section class="logs">
      <div class="filters">
        <input
          type="search" aria-label="Search in the output" placeholder="Search in the output"
          value={filter} onInput={(event) => setFilter(event.currentTarget.value)}
        />
        <label class="check">
          <input type="checkbox" checked={isFollowing} onChange={(event) => setFollowing(event.currentTarget.checked)} />
          Follow
        </label>
      </div>
      {error !== undefined && <Problem error={error} />}
      {lines.all.length === 0 ? error === undefined && (
        state === "DELETED"
          ? <Empty title="The output was deleted with the sandbox" />
          : <Empty title="No program has written anything yet" line={`prismctl exec ${fullName(sandbox)} echo hello`} />
      ) : (
        <pre ref={element} tabIndex={0} aria-label="Output">
          {shown.slice(-LINES_MAX).map((line) => (
            <span key={line.number} class={line.isError ? "stderr" : ""} title={new Date(line.time).toLocaleString()}>
              {textOf(line)}{"\n"}
            </span>
          ))}
        </pre>
      )}
    </section>
  );
}
