// Saves steps as a JSON Lines file.
import { useEffect, useState } from "preact/hooks";
import { bytes, count, escapeControls, plural } from "../format";
import { notify } from "../notices";
import { toApiError } from "../state";
import { HISTORIES_MAX, type History, numberOf, type ReadHistories, readSteps, secondsOf, type Step, visitAll } from "./data";
import { decodeOutput, rawCommandOf } from "./texts";

/** Maximum size of an export. The browser holds the whole file in memory before it saves it. */
const BYTES_MAX = 1024 ** 3;
/** How long the object URL stays valid. The browser needs it until the download has started. */
const OBJECT_URL_LIFETIME_MS = 60_000;

/** Gives every time six decimals, so that readers find one format in a column. */
const timeOf = (time?: string) => time?.replace(/(?:\.(\d+))?Z$/, (_, digits = "") => `.${digits.padEnd(6, "0").slice(0, 6)}Z`) ?? null;

/** Returns a step as `prismctl history export` writes it. */
function record(history: History, step: Step): object {
  const { exit } = step;
  const usage = exit?.usage;
  return {
    sandbox_id: history.sandboxId,
    sandbox_name: history.sandboxName,
    labels: history.labels ?? {},
    scores: history.scores ?? {},
    metadata: history.metadata ?? {},
    recoveries: history.recoveries ?? 0,
    noticed_recoveries: history.noticedRecoveries ?? 0,
    resumed_recoveries: history.resumedRecoveries ?? 0,
    step: numberOf(step),
    kind: step.kind?.replace("STEP_KIND_", "").toLowerCase(),
    command: rawCommandOf(step),
    argv: step.argv ?? [],
    message: step.message ?? "",
    start_time: timeOf(step.startTime),
    end_time: timeOf(step.endTime),
    duration_s: step.endTime ? secondsOf(step) : null,
    exit_code: exit ? exit.exitCode ?? 0 : null,
    signal: exit ? exit.signal ?? 0 : null,
    reason: exit?.reason || (step.reason ?? ""),
    cpu_s: usage ? parseFloat(usage.cpuTime ?? "0") : null,
    peak_memory_bytes: usage ? usage.peakMemoryBytes ?? 0 : null,
    written_bytes: usage ? usage.writtenBytes ?? 0 : null,
    oom_kills: usage ? usage.oomKills ?? 0 : null,
    exec_id: step.execId ?? "",
    output: decodeOutput(step),
    output_bytes: step.outputBytes ?? 0,
    snapshot: step.snapshot ?? "",
    previous_snapshot: step.previousSnapshot ?? "",
    gap: step.gap ?? "",
    overlaps: step.overlaps ?? false,
    resumes: step.resumes ?? false,
    changed_paths: step.changedPaths ?? [],
    changed_count: step.changedCount ?? 0,
    generated_count: step.generatedCount ?? 0,
    added_bytes: step.addedBytes ?? 0,
  };
}

/** Returns a line for each step. The lines of a sandbox are adjacent, in the order of its steps. */
async function collect(read: ReadHistories, signal: AbortSignal, onProgress: (done: number) => void) {
  let { histories = [], nextPageToken, warning } = await read(signal);
  if (nextPageToken) throw new Error(`The console exports up to ${count(HISTORIES_MAX)} episodes. Add a filter, or use prismctl history export.`);
  const done: Blob[] = [];
  let size = 0;
  await visitAll(histories, async (history) => {
    const parts: Blob[] = [];
    for await (const page of readSteps(history.sandboxId, { allPaths: true }, signal)) {
      parts.push(new Blob((page.steps ?? []).map((step) => `${JSON.stringify(record(history, step))}\n`)));
      const cut = page.steps?.find((step) => (step.changedPaths?.length ?? 0) < (step.changedCount ?? 0));
      const missing = page.warning || (cut && `step ${numberOf(cut)} lists only some of its changed paths`);
      warning ||= missing && `${history.sandboxName}: ${missing}`;
      size += parts.at(-1)!.size;
      if (size > BYTES_MAX) throw new Error(`The file would have more than ${bytes(BYTES_MAX)}. Use prismctl history export.`);
    }
    onProgress(done.push(new Blob(parts)));
  });
  return { file: new Blob(done, { type: "application/jsonl" }), warning };
}

export function Export({ name, histories }: { name: string; histories: ReadHistories }) {
  const [isBusy, setBusy] = useState(false);
  const [done, setDone] = useState(0);
  useEffect(() => {
    if (!isBusy) return;
    const controller = new AbortController();
    const { signal } = controller;
    setDone(0);
    collect(histories, signal, setDone)
      .then(({ file, warning }) => {
        if (warning) notify(`The export may be incomplete: ${escapeControls(warning)}`, true);
        const href = URL.createObjectURL(file);
        Object.assign(document.createElement("a"), { href, download: `${name}${warning ? "-incomplete" : ""}.jsonl` }).click();
        setTimeout(() => URL.revokeObjectURL(href), OBJECT_URL_LIFETIME_MS);
      })
      .catch((error) => signal.aborted || notify(`The export has failed: ${toApiError(error).message}`, true))
      .finally(() => signal.aborted || setBusy(false));
    return () => controller.abort();
  }, [isBusy]);
  return (
    <>
      {isBusy && <small role="status">{plural(done, "episode")} read</small>}
      <button type="button" onClick={() => setBusy(!isBusy)}>{isBusy ? "Cancel the export" : "Export JSON Lines"}</button>
    </>
  );
}
