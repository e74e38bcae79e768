// Small components that all pages use.
import type { ComponentChildren, JSX } from "preact";
import { useEffect, useId, useRef, useState } from "preact/hooks";
import { ApiError, type Pages } from "./api";
import { enumLabel, escapeControls, sentence } from "./format";
import { attempt, notify } from "./notices";
import { useRole } from "./roles";
import { toApiError } from "./state";

const TONES: Record<string, string> = {
  READY: "good", RUNNING: "good", LEADER: "good", FOLLOWER: "good",
  PENDING: "busy", QUEUED: "busy", SCHEDULED: "busy", STARTING: "busy", STOPPING: "busy", DELETING: "busy",
  SUSPECT: "warn", LEARNER: "busy", CANDIDATE: "warn",
  FAILED: "bad", LOST: "bad",
};

/** A state with a coloured dot. The label is sufficient without the colour. */
export function State({ of: name, note }: { of: string; note?: string }) {
  const short = name.replace(/^.*_(STATE|ROLE)_/, "");
  return (
    <span class={`state ${TONES[short] ?? "still"}`} title={note || undefined}>
      {enumLabel(short, "")}
    </span>
  );
}

/** A bar that shows how much of an amount is taken. */
export function Meter(props: { label: string; used: number; total: number; text: string }) {
  const share = props.total > 0 ? Math.min(1, props.used / props.total) : 0;
  return (
    <div class="meter">
      <span class="meter-label">{props.label}</span>
      <span
        class={`bar ${share > 0.9 ? "full" : ""}`}
        role="meter"
        aria-label={props.label}
        aria-valuenow={Math.round(share * 100)}
        aria-valuemin={0}
        aria-valuemax={100}
        aria-valuetext={props.text}
      >
        <span style={{ width: `${share * 100}%` }} />
      </span>
      <span class="meter-text">{props.text}</span>
    </div>
  );
}

const ADVICE: Record<string, string> = {
  UNAVAILABLE: "Most control nodes must run and reach each other. `prismctl info` shows them.",
  PERMISSION_DENIED: "Your token's role does not allow this. Ask an admin for another token.",
  QUOTA_EXCEEDED: "Delete what you no longer need, or ask an operator for a higher limit. New sandboxes can wait: see “More settings”.",
};

/** An error: what happened, and what to try. */
export function Problem({ error, retry }: { error: unknown; retry?: () => void }) {
  const known = toApiError(error);
  // The gateway's own refusals, such as that of a host name, do not depend on the role.
  const lacksRole = known.status === 403 && known.reason !== "REFUSED";
  const advice = ADVICE[known.reason] ?? (lacksRole ? ADVICE.PERMISSION_DENIED : "");
  return (
    <div class="problem" role="alert">
      <p>{sentence(known.message)}</p>
      {advice && <p class="quiet">{advice}</p>}
      {retry && <button type="button" onClick={retry}>Try again</button>}
    </div>
  );
}

/** A warning, if there is a reason. */
export const Warning = ({ title, reason }: { title: string; reason?: string }) =>
  reason ? <div class="problem warn" role="status"><p>{sentence(title)}: {escapeControls(reason)}</p></div> : null;

/** The placeholder of an empty page, with a first step. The command line is not shown to viewers. */
export function Empty(props: { title: string; line?: string; children?: ComponentChildren }) {
  const mayUse = useRole("USER");
  return (
    <div class="empty">
      <h2>{props.title}</h2>
      {props.children}
      {props.line && mayUse && <Command text={props.line} />}
    </div>
  );
}

/** Copies a text. Browsers have the Clipboard API only with HTTPS, or on the gateway's own machine. */
export async function copyText(text: string): Promise<void> {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  const before = document.activeElement as HTMLElement | null;
  const field = document.createElement("textarea");
  field.value = text;
  // While a dialog is open, nothing outside of it can be selected.
  (before?.parentElement ?? document.body).append(field);
  field.select();
  const isCopied = document.execCommand("copy");
  field.remove();
  before?.focus({ preventScroll: true });
  if (!isCopied) throw new Error("The browser does not allow this page to copy.");
}

export interface Redundancy {
  inObjectStore?: boolean;
  wanted?: number;
  reachable?: number;
}

/** Shows a warning if an image or a snapshot has fewer copies than it should. */
export function ReplicaWarning({ of }: { of?: Redundancy }) {
  const reachable = of?.reachable ?? 0;
  if (reachable >= (of?.wanted ?? 0)) return null;
  return <span class="label">{reachable ? `${reachable} of ${of?.wanted} copies` : "no copy reachable"}</span>;
}

/** A command line that a click copies. */
export function Command({ text }: { text: string }) {
  const [isCopied, setCopied] = useState(false);
  const copy = async () => {
    if (!(await attempt(() => copyText(text)))) return;
    setCopied(true);
    setTimeout(() => setCopied(false), 1500);
  };
  return (
    <div class="command">
      <code>{text}</code>
      <button type="button" class="plain" onClick={copy}>{isCopied ? "Copied" : "Copy"}</button>
    </div>
  );
}

/** A text field or another control, with its label. */
export function Field(props: { label: string; hint?: string; children: (id: string) => JSX.Element }) {
  const id = useId();
  return (
    <div class="field">
      <label for={id}>{props.label}</label>
      {props.children(id)}
      {props.hint && <small>{props.hint}</small>}
    </div>
  );
}

const TYPING_MS = 150;

interface TextFilterProps {
  label: string;
  value: string;
  /** Called when the user stops typing for a moment. */
  onChange: (text: string) => void;
  example?: string;
  isLong?: boolean;
}

/** A text field that shows `value`, except while it has the focus. */
export function TextFilter({ label, value, onChange, example, isLong }: TextFilterProps) {
  const element = useRef<HTMLInputElement>(null);
  const timer = useRef(0);
  const latest = useRef(onChange);
  latest.current = onChange;
  useEffect(() => () => clearTimeout(timer.current), []);
  useEffect(() => {
    if (element.current && element.current !== document.activeElement) element.current.value = value;
  }, [value]);
  const onInput = () => {
    const text = element.current!.value.trim();
    clearTimeout(timer.current);
    timer.current = window.setTimeout(() => latest.current(text), TYPING_MS);
  };
  return (
    <input
      ref={element} type="search" class={isLong ? "long" : ""} aria-label={label}
      placeholder={example ? `${label}: ${example}` : label} defaultValue={value} onInput={onInput} spellcheck={false}
    />
  );
}

interface DialogProps {
  title: string;
  /** Without an action, the dialog can only be closed. */
  action?: string;
  isDangerous?: boolean;
  isWide?: boolean;
  children?: ComponentChildren;
  onClose: () => void;
  /** Called before the dialog is dismissed. If it returns false, the dialog stays open. */
  mayClose?: () => boolean;
  /**
   * Runs the action. The dialog closes when it succeeds, and otherwise shows the error. If the user
   * closes the dialog first, `signal` is aborted.
   */
  onSubmit: (form: FormData, signal: AbortSignal) => Promise<unknown>;
}

/** Asks for confirmation or for values. */
export function Dialog(props: DialogProps) {
  const element = useRef<HTMLDialogElement>(null);
  const [error, setError] = useState<ApiError>();
  const [isBusy, setBusy] = useState(false);
  const title = useId();
  const controller = useRef(new AbortController());
  useEffect(() => {
    const before = document.activeElement as HTMLElement | null;
    element.current?.showModal();
    return () => {
      controller.current.abort();
      // Restore the focus, so that keyboard users continue where they were.
      const next = before?.isConnected ? before : document.getElementById("main");
      next?.focus({ preventScroll: true });
    };
  }, []);
  const submit = async (event: SubmitEvent) => {
    event.preventDefault();
    setBusy(true);
    setError(undefined);
    try {
      await props.onSubmit(new FormData(event.target as HTMLFormElement), controller.current.signal);
      if (!controller.current.signal.aborted) props.onClose();
    } catch (failure) {
      if (controller.current.signal.aborted) {
        // The dialog is already closed, so show the error as a notice.
        if ((failure as Error).name !== "AbortError") notify(toApiError(failure).message, true);
        return;
      }
      setError(toApiError(failure));
      setBusy(false);
    }
  };
  const { mayClose = () => true } = props;
  const close = () => mayClose() && props.onClose();
  // A browser closes a dialog at the second Escape in a row, whatever `onCancel` says.
  const onKey = (event: KeyboardEvent) => {
    if (event.key !== "Escape" || event.isComposing) return;
    event.preventDefault();
    close();
  };
  return (
    <dialog
      ref={element} class={props.isWide ? "wide" : ""} aria-labelledby={title} onClose={props.onClose} onKeyDown={onKey}
      onCancel={(event) => event.target === element.current && !mayClose() && event.preventDefault()}
    >
      <form onSubmit={submit}>
        <h2 id={title}>{props.title}</h2>
        {props.children}
        {error && <Problem error={error} />}
        <footer>
          <button type="button" onClick={close}>Cancel</button>
          {props.action && (
            <button type="submit" class={props.isDangerous ? "danger" : "primary"} disabled={isBusy}>
              {isBusy ? "Please wait…" : props.action}
            </button>
          )}
        </footer>
      </form>
    </dialog>
  );
}

/** A menu with further actions. */
export function Menu({ label, children }: { label: string; children: ComponentChildren }) {
  const element = useRef<HTMLDetailsElement>(null);
  const close = () => element.current?.removeAttribute("open");
  const closeAndStay = () => {
    close();
    element.current?.querySelector("summary")?.focus({ preventScroll: true });
  };
  const onKey = (event: KeyboardEvent) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (event.key === "Escape") closeAndStay();
    if (!step) return;
    event.preventDefault();
    element.current?.setAttribute("open", "");
    const items = [...element.current!.querySelectorAll<HTMLElement>("div > button, div > a")];
    const at = items.indexOf(document.activeElement as HTMLElement);
    items.at(at < 0 && step < 0 ? -1 : (at + step) % items.length)?.focus();
  };
  useEffect(() => {
    const onPointer = (event: Event) => {
      if (!element.current?.contains(event.target as Element)) close();
    };
    document.addEventListener("pointerdown", onPointer);
    return () => document.removeEventListener("pointerdown", onPointer);
  }, []);
  return (
    <details
      class="menu"
      ref={element}
      onClick={(event) => (event.target as Element).closest("button, a") && closeAndStay()}
      onKeyDown={onKey}
      onFocusOut={(event) => {
        if (event.relatedTarget && !element.current?.contains(event.relatedTarget as Node)) close();
      }}
    >
      <summary aria-label={label} title={label}>⋯</summary>
      <div>{children}</div>
    </details>
  );
}

/** A title with actions on its right. */
export function Heading({ title, children }: { title: ComponentChildren; children?: ComponentChildren }) {
  return (
    <header class="heading">
      <h1>{title}</h1>
      <div class="actions">{children}</div>
    </header>
  );
}

/** Says that a list has more items than the page shows, and which command shows all. */
export function Incomplete({ list, command }: { list?: Pages; command: string }) {
  return list?.nextPageToken ? <p class="quiet">There are more. To see all of them: <code>{command}</code></p> : null;
}

export const Loading = () => <p class="quiet loading" role="status">Loading…</p>;
