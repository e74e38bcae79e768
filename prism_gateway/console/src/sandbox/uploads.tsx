// Uploads files to sandboxes one at a time, and shows the progress on every page.
import { useLayoutEffect, useState } from "preact/hooks";
import { address, ApiError, request } from "../api";
import { bytes, escapeControls } from "../format";
import { notify } from "../notices";
import { toApiError } from "../state";
import { Meter } from "../ui";

interface Upload {
  file: File;
  /** The sandbox and the path, for the user. */
  target: string;
  /** The links have the project of the page, which the user can change during the upload. */
  link: string;
  statLink: string;
  sent: number;
  /** "asks": the file exists, and the user has not decided yet. */
  mode: "creates" | "asks" | "replaces";
  controller: AbortController;
}

/** The uploads that have not ended. They outlive the page on which they began. */
const uploads = new Set<Upload>();
let isSending = false;
let sendingCount = 0;
let draw = () => {};

// The browser asks whether to leave the page.
addEventListener("beforeunload", (event) => (uploads.size || sendingCount) && event.preventDefault());

/**
 * Sends a file, and returns the text of the response.
 *
 * Uses XMLHttpRequest, because `fetch` does not report upload progress.
 */
export function send(
  method: string,
  link: string,
  file: File,
  onProgress: (sent: number) => void,
  signal?: AbortSignal,
): Promise<string> {
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    request.open(method, link);
    signal?.addEventListener("abort", () => request.abort());
    request.onabort = () => reject(signal?.reason);
    request.onloadend = () => sendingCount--;
    request.upload.onprogress = (event) => onProgress(event.loaded);
    request.onerror = () => reject(new Error("The connection was interrupted. Upload the file again."));
    request.onload = () => {
      if (request.status < 300) return resolve(request.responseText);
      let failure = { reason: "", message: `The gateway answered with status ${request.status}.` };
      try {
        failure = { ...failure, ...JSON.parse(request.responseText).error };
      } catch {
        // The response is not from the API.
      }
      reject(new ApiError(request.status, failure.reason, failure.message));
    };
    sendingCount++;
    request.send(file);
  });
}

/** Adds a file to the uploads. `base` is the API path of the sandbox's files. */
export function upload(file: File, base: string, sandboxName: string, path: string): void {
  uploads.add({
    file, target: escapeControls(`${sandboxName}:${path}`), link: address(base, { path }), statLink: address(`${base}:stat`, { path }),
    sent: 0, mode: "creates", controller: new AbortController(),
  });
  void sendAll();
}

/** Returns false if the file exists, and must not be replaced without a question. */
async function sendOne(each: Upload): Promise<boolean> {
  const { signal } = each.controller;
  const creates = each.mode === "creates";
  // The condition of the write decides. Looking first only saves sending a large file twice.
  if (creates && (await request("GET", each.statLink, undefined, signal).then(() => true, () => false))) return false;
  signal.throwIfAborted();
  try {
    await send("PUT", `${each.link}&ifMissing=${creates}`, each.file, (sent) => {
      each.sent = sent;
      draw();
    }, signal);
    return true;
  } catch (error) {
    if (toApiError(error).reason === "FILE_EXISTS") return false;
    throw error;
  }
}

async function sendAll(): Promise<void> {
  draw();
  const next = [...uploads].find(({ mode }) => mode !== "asks");
  if (isSending || !next) return;
  isSending = true;
  try {
    if (await sendOne(next)) uploads.delete(next);
    else Object.assign(next, { mode: "asks", sent: 0 });
  } catch (error) {
    if (!next.controller.signal.aborted) notify(`${next.target}: ${toApiError(error).message}`, true);
    uploads.delete(next);
  }
  isSending = false;
  void sendAll();
}

function replace(chosen: Upload[]): void {
  for (const each of chosen) each.mode = "replaces";
  void sendAll();
}

function cancel(chosen: Upload[]): void {
  for (const each of chosen) {
    each.controller.abort();
    uploads.delete(each);
  }
  draw();
}

export function Uploads() {
  const [, setDrawCount] = useState(0);
  useLayoutEffect(() => {
    draw = () => setDrawCount((old) => old + 1);
  }, []);
  if (!uploads.size) return null;
  const asking = [...uploads].filter(({ mode }) => mode === "asks");
  return (
    <section class="uploads" aria-label="Uploads">
      {asking.length > 1 && (
        <div>
          <button type="button" class="danger" onClick={() => replace(asking)}>Replace all</button>
          <button type="button" onClick={() => cancel(asking)}>Skip all</button>
        </div>
      )}
      {[...uploads].map((each) => each.mode === "asks" ? (
        <div>
          <p role="alert">{each.target} exists already. Replace it?</p>
          <button type="button" class="danger" onClick={() => replace([each])}>Replace</button>
          <button type="button" onClick={() => cancel([each])}>Skip</button>
        </div>
      ) : (
        <div title={each.target}>
          <Meter label={each.file.name} used={each.sent} total={each.file.size} text={`${bytes(each.sent)} of ${bytes(each.file.size)}`} />
          <button type="button" class="link" onClick={() => cancel([each])}>Cancel the upload</button>
        </div>
      ))}
    </section>
  );
}
