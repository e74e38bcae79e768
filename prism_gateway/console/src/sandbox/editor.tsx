// Shows a small file, and saves changes to it.
import { useEffect, useRef, useState } from "preact/hooks";
import { request } from "../api";
import { escapeControls } from "../format";
import { notify } from "../notices";
import { Dialog, Loading, Problem } from "../ui";

export const EDITABLE_BYTES_MAX = 1024 * 1024;

/** Returns the line ends of a text, each kind once, in the order of their first use. */
const lineEndsOf = (text: string): string[] => [...new Set(text.match(/\r\n?|\n/g))];

const key = (link: string): string => `draft ${link}`;

function keepDraft(link: string, path: string, draft: string): void {
  try {
    sessionStorage.setItem(key(link), draft);
    notify(`Your changes to ${path} are not saved. Open the file again to continue.`);
  } catch {
    notify(`Your changes to ${path} are lost: the browser has no room to keep them.`, true);
  }
}

function takeDraft(link: string): string | undefined {
  const draft = sessionStorage.getItem(key(link)) ?? undefined;
  sessionStorage.removeItem(key(link));
  return draft;
}

export function Editor({ link, path: rawPath, onClose }: { link: string; path: string; onClose: () => void }) {
  const path = escapeControls(rawPath);
  const [text, setText] = useState<string>();
  const [draft, setDraft] = useState<string>();
  const [error, setError] = useState<unknown>();
  const element = useRef<HTMLTextAreaElement>(null);
  /** Whether the changes are saved, or the user has discarded them. */
  const isDone = useRef(false);
  // Text fields turn all line ends into "\n".
  const isChanged = (field = element.current) => field !== null && field.value !== text?.replace(/\r\n?/g, "\n");
  useEffect(() => {
    const load = async () => {
      const data = await (await request("GET", link)).arrayBuffer();
      try {
        setText(new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(data));
        setDraft(takeDraft(link));
      } catch {
        setError(new Error("This file is not text. Download it instead."));
      }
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
      if (!isDone.current && isChanged(field)) keepDraft(link, path, field.value);
    };
  }, [text]);
  return (
    <Dialog
      title={path} action="Save" isWide onClose={onClose}
      mayClose={() => (isDone.current = !isChanged() || confirm("Close the file without saving your changes?"))}
      onSubmit={async () => {
        if (text === undefined) return;
        const [lineEnd = "\n"] = lineEndsOf(text);
        const field = element.current!;
        // The editor closes after the request, so what is typed until then would be lost.
        field.readOnly = true;
        try {
          await request("PUT", link, new Blob([field.value.replaceAll("\n", lineEnd)]));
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
                setDraft(undefined);
              }}>Show the file without them</button>
            </p>
          )}
          <textarea
            ref={element} class="editor" aria-label={`Text of ${path}`} spellcheck={false} defaultValue={draft ?? text}
            onKeyDown={(event) => {
              if (!(event.ctrlKey || event.metaKey) || event.key !== "s") return;
              event.preventDefault();
              if (!event.currentTarget.readOnly) event.currentTarget.form?.requestSubmit();
            }}
          />
        </>
      )}
    </Dialog>
  );
}
