// A shell in a sandbox, over a WebSocket that reconnects without losing output or input.
import { endSession, encodeSegment, socket } from "../api";
import { findTerminal, forgetTerminal, storeTerminal, type StoredTerminal, SHELL, TerminalOwner } from "./kept_terminal";
import { fromBase64 } from "./logs";

/** After a reload, this much of the earlier output is shown again. */
const REPLAYED_BYTES = 256 * 1024;
/** Maximum input that is kept for resending. It is more than a user can type while a gateway restarts. */
const INPUT_BYTES_MAX = 1024 * 1024;
const RETRY_MS = [100, 300, 1000, 2000];
/** Statuses of errors that are not retried. */
const FINAL = new Set(["NOT_FOUND", "FAILED_PRECONDITION", "PERMISSION_DENIED", "INVALID_ARGUMENT"]);

interface Response {
  started?: { execId: string; stdinSequence?: number };
  output?: { sequence?: number; data?: string };
  exit?: { exitCode?: number; signal?: number; reason?: string };
  error?: { status?: string; message?: string; reason?: string; details?: { metadata?: Record<string, string> }[] };
}

export interface ShellEvents {
  /** `isReplay` says that the output was shown before the page was reloaded. */
  onOutput: (data: Uint8Array, isReplay: boolean) => void;
  onStatus: (text: string) => void;
  onEnd: (text: string) => void;
  size: () => { rows: number; columns: number };
}

function toBase64(data: Uint8Array): string {
  let text = "";
  for (const each of data) text += String.fromCharCode(each);
  return btoa(text);
}

export class ShellConnection {
  private socket?: WebSocket;
  private stored: StoredTerminal;
  private readonly replayedUntil: number;
  /** Only the page that opened the shell last sends offsets with its input. Other pages can still send input. */
  private readonly owner = new TerminalOwner();
  /** Input of this page. `end` counts the bytes since the page was loaded. */
  private readonly inputs: { end: number; data: Uint8Array }[] = [];
  private inputBytes = 0;
  private sentBytes = 0;
  /** Bytes that the shell had received from earlier pages. Undefined until this page is connected. */
  private earlierBytes?: number;
  private isStarted = false;
  private isClosed = false;
  private attempts = 0;
  private timer = 0;

  constructor(
    private readonly sandbox: string,
    private readonly events: ShellEvents,
  ) {
    const found = findTerminal(sandbox);
    this.stored = found ?? { execId: "", requestId: `console-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`, sequence: 0 };
    this.replayedUntil = this.stored.sequence;
    this.stored.sequence = Math.max(0, this.stored.sequence - REPLAYED_BYTES);
    storeTerminal(sandbox, { ...this.stored, sequence: this.replayedUntil });
    this.connect();
  }

  send(data: Uint8Array): void {
    this.inputBytes += data.length;
    const input = { end: this.inputBytes, data };
    this.inputs.push(input);
    while (this.inputs.length > 1 && this.inputBytes - this.inputs[0].end > INPUT_BYTES_MAX) this.inputs.shift();
    if (this.isStarted) this.sendInput(input);
  }

  resize(): void {
    if (this.isStarted) this.write({ resize: this.events.size() });
  }

  /** Ends the connection. The shell keeps running. */
  close(): void {
    this.isClosed = true;
    this.owner.close();
    clearTimeout(this.timer);
    this.socket?.close();
  }

  private write(message: object): void {
    if (this.socket?.readyState === WebSocket.OPEN) this.socket.send(JSON.stringify(message));
  }

  private sendInput({ end, data }: { end: number; data: Uint8Array }): void {
    const stdinSequence = String((this.earlierBytes ?? 0) + end);
    this.write({ stdin: toBase64(data), ...(this.owner.isThisPage && { stdinSequence }) });
    this.sentBytes = end;
  }

  /** Sends the input that the shell has not received. `received` is not known after a restart of the agent. */
  private sendMissingInput(received?: number): void {
    this.earlierBytes ??= received ?? 0;
    const known = this.owner.isThisPage && received !== undefined;
    const deliveredBytes = known ? received - this.earlierBytes : this.sentBytes;
    for (const input of [...this.inputs]) if (input.end > deliveredBytes) this.sendInput(input);
  }

  private connect(): void {
    const base = `/v1/sandboxes/${encodeSegment(this.sandbox)}/execs`;
    const { execId, requestId, sequence } = this.stored;
    const opened = socket(execId ? `${base}/${encodeSegment(execId)}:attach` : base);
    this.socket = opened;
    this.isStarted = false;
    // Otherwise a terminal that reconnects would wake a sandbox that has just been paused to disk.
    const isRepeated = this.earlierBytes !== undefined;
    const start = execId
      ? { afterSequence: String(sequence), isRepeated }
      : { requestId, argv: SHELL, stdin: true, terminal: this.events.size(), waitReady: true };
    opened.onopen = () => this.write({ start });
    opened.onmessage = (event) => this.read(JSON.parse(event.data));
    opened.onclose = () => {
      if (this.isClosed || this.socket !== opened) return;
      this.isStarted = false;
      this.events.onStatus("The connection was interrupted. Connecting again…");
      this.timer = window.setTimeout(() => this.connect(), RETRY_MS[Math.min(this.attempts++, RETRY_MS.length - 1)]);
    };
  }

  private read({ started, output, exit, error }: Response): void {
    if (started) {
      this.stored.execId = started.execId;
      this.owner.claim(started.execId);
      storeTerminal(this.sandbox, { ...this.stored, sequence: Math.max(this.stored.sequence, this.replayedUntil) });
      this.isStarted = true;
      this.events.onStatus("");
      this.resize();
      this.sendMissingInput(started.stdinSequence);
    } else if (output) {
      this.attempts = 0;
      const data = fromBase64(output.data ?? "");
      this.stored.sequence = output.sequence || this.stored.sequence + data.length;
      const isReplay = this.stored.sequence <= this.replayedUntil;
      if (!isReplay) storeTerminal(this.sandbox, this.stored);
      this.events.onOutput(data, isReplay);
    } else if (exit) {
      this.end(exit.reason === "NOT_FOUND" ? "This sandbox has no shell." : `The shell has ended with status ${exit.exitCode ?? 0}.`);
    } else if (error?.reason === "OUTPUT_LOST") {
      // The gateway closes the connection, and the next one continues after the gap.
      this.stored.sequence = Number(error.details?.[0]?.metadata?.after_sequence);
      this.events.onOutput(new TextEncoder().encode("\r\n[Output is missing here: it is no longer stored.]\r\n"), true);
    } else if (error?.status === "UNAUTHENTICATED") {
      // The shell keeps running, and is found again after signing in.
      this.close();
      endSession();
    } else if (this.isStarted && error?.reason === "SANDBOX_GONE") {
      this.end("The shell has ended with the sandbox.");
    } else if (error && FINAL.has(error.status ?? "")) {
      this.end(error.message ?? "The shell cannot start.");
    }
  }

  private end(text: string): void {
    this.close();
    forgetTerminal(this.sandbox);
    this.events.onStatus("");
    this.events.onEnd(text);
  }
}
