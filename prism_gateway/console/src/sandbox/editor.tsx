// Shows a small file, and saves changes to it.
import { useEffect, useRef, useState } from "preact/hooks";
import { request } from "../api";
import { bytes, escapeControls } from "../format";
import { notify } from "../notices";
import { sha256 } from "../sha256";
import { toApiError } from "../state";
import { Dialog, Loading, Problem } from "../ui";

export const EDITABLE_BYTES_MAX = 1024 * 1024;

/** Returns the line ends of a text, each kind once, in the order of their first use. */
const lineEndsOf = (text: string): string[] => [...new Set(text.match(/\r\n?|\n/g))];

const key = (link: string): string => `draft and base ${link}`;

/** The contents of a file. It has no `text` if it is binary, and no `digest` if it does not exist. */
interface Version {
  text?: string;
  digest?: string;
}

async function readVersion(link: string): Promise<Version> {
  const reader = (await request("GET", link)).body!.getReader();
  const data = new Uint8Array(EDITABLE_BYTES_MAX);
  let size = 0;
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    if (size + part.value.length > data.length) {
      await reader.cancel();
      throw new Error(`The file in the sandbox now has more than ${bytes(data.length)}. Download it instead.`);
    }
    data.set(part.value, size);
    size += part.value.length;
  }
  const contents = data.subarray(0, size);
  const digest = sha256(contents);
  try {
    return { digest, text: new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(contents) };
  } catch {
    return { digest };
  }
}

/** A draft has the digest of the version that it is based on. */
function keepDraft(link: string, path: string, draft: Version): void {
  try {
    sessionStorage.setItem(key(link), JSON.stringify(draft));
    notify(`Your changes to ${path} are not saved. Open the file again to continue.`);
  } catch {
    notify(`Your changes to ${path} are lost: the browser has no room to keep them.`, true);
  }
}

function takeDraft(link: string): Version | undefined {
  const draft = sessionStorage.getItem(key(link));
  sessionStorage.removeItem(key(link));
  return draft ? JSON.parse(draft) : undefined;
}

export function Editor({ link, path: rawPath, onClose }: { link: string; path: string; onClose: () => void }) {
  const path = escapeControls(rawPath);
  const [opened, setOpened] = useState<Version>();
  const text = opened?.text;
  const [draft, setDraft] = useState<Version>();
  /** The version that somebody else has written in the meantime. */
  const [conflict, setConflict] = useState<Version>();
  /** The digest of the version that the text in the field is based on. */
  const base = useRef<string>(undefined);
  const [error, setError] = useState<unknown>();
  const element = useRef<HTMLTextAreaElement>(null);
  /** Whether the changes are saved, or the user has discarded them. */
  const isDone = useRef(false);
  // Text fields turn all line ends into "\n".
  const isChanged = (field = element.current) => field !== null && field.value !== text?.replace(/\r\n?/g, "\n");
  useEffect(() => {
    const load = async () => {
      const version = await readVersion(link);
      if (version.text === undefined) throw new Error("This file is not text. Download it instead.");
      const kept = takeDraft(link);
      base.current = (kept ?? version).digest;
      setOpened(version);
      setDraft(kept);
    };
    load().catch(setError);
  }, [link]);
  useEffect(() => {
    const field = element.current;
    if (!field) return;
    // The browser asks whether to leave the page.
    const onLeave = (event: Event) => isChanged(field) && event.preventDefault();
    addEventListener("beforeunload", onLeave);
    return () => {
      removeEventListener("beforeunload", onLeave);
      // The Back button, or the end of the session, closes the editor without a confirmation.
      if (!isDone.current && isChanged(field)) keepDraft(link, path, { text: field.value, digest: base.current });
    };
  }, [text]);
  const save = async (contents: string) => {
    const digest = conflict ? conflict.digest : base.current;
    try {
      await request("PUT", `${link}&${digest ? `ifSha256=${digest}` : "ifMissing=true"}`, new Blob([contents]));
    } catch (failure) {
      if (!["FILE_CHANGED", "FILE_EXISTS"].includes(toApiError(failure).reason)) throw failure;
      const current = await readVersion(link).catch((error): Version => {
        if (toApiError(error).reason !== "FILE_NOT_FOUND") throw error;
        return {};
      });
      // An earlier attempt may have succeeded without an answer.
      if (current.text === contents) return;
      setConflict(current);
      throw new Error(`Not saved: ${path} was ${current.digest ? "changed" : "removed"} while you were editing it.`);
    }
  };
  return (
    <Dialog
      title={path} action={text === undefined ? undefined : conflict ? "Save mine anyway" : "Save"}
      isDangerous={!!conflict} isWide onClose={onClose}
      mayClose={() => (isDone.current = !isChanged() || confirm("Close the file without saving your changes?"))}
      onSubmit={async () => {
        const [lineEnd = "\n"] = lineEndsOf(text!);
        const field = element.current!;
        // The editor closes after the request, so what is typed until then would be lost.
        field.readOnly = true;
        try {
          await save(field.value.replaceAll("\n", lineEnd));
        } finally {
          field.readOnly = false;
        }
        // There is a draft if the user has left the editor during the request.
        sessionStorage.removeItem(key(link));
        isDone.current = true;
        notify(`${path} is saved.`);
      }}
    >
      {error !== undefined ? <Problem error={error} /> : text === undefined ? <Loading /> : (
        <>
          {lineEndsOf(text).length > 1 && (
            <p class="note">This file has different line ends. If you save it, all of them become like the first one.</p>
          )}
          {draft !== undefined && (
            <p class="quiet" role="status">
              These are your earlier changes, which are not saved.{" "}
              <button type="button" class="link" onClick={() => {
                element.current!.value = text;
                base.current = opened?.digest;
                setDraft(undefined);
              }}>Show the file without them</button>
            </p>
          )}
          <div class={conflict ? "versions" : ""}>
            <div>
              {conflict && <h3>Your version</h3>}
              <textarea
                ref={element} class="editor" aria-label={`Text of ${path}`} spellcheck={false} defaultValue={draft?.text ?? text}
                onKeyDown={(event) => {
                  if (!(event.ctrlKey || event.metaKey) || event.key !== "s") return;
                  event.preventDefault();
                  // Only the button replaces the other version: people press Ctrl+S twice out of habit.
                  if (!event.currentTarget.readOnly && !conflict) event.currentTarget.form?.requestSubmit();
                }}
              />
            </div>
            {conflict && (
              <div>
                <h3>Now in the sandbox</h3>
                {conflict.text === undefined
                  ? <p class="quiet">{conflict.digest ? "The file is not text." : "The file does not exist."}</p>
                  : <textarea class="editor" aria-label="Text in the sandbox" readOnly value={conflict.text} />}
              </div>
            )}
          </div>
        </>
      )}
    </Dialog>
  );
}
