// A shell in a sandbox, over a WebSocket that may break: no output and no input is lost.
import { endSession, part, socket } from "../api";
import { findTerminal, forgetTerminal, keepTerminal, type KeptTerminal, SHELL, TerminalOwner } from "./kept_terminal";
import { fromBase64 } from "./logs";

/** After a reload, so much of the earlier output is shown again. */
const REPLAYED_BYTES = 256 * 1024;
/** Input that may have to be sent again. Nobody types more in the time that a gateway needs to restart. */
const INPUT_BYTES_MAX = 1024 * 1024;
const RETRY_MS = [100, 300, 1000, 2000];
/** Statuses of errors that a new attempt does not change. */
const FINAL = new Set(["NOT_FOUND", "FAILED_PRECONDITION", "PERMISSION_DENIED", "INVALID_ARGUMENT"]);

interface Response {
  started?: { execId: string; stdinSequence?: number };
  output?: { sequence?: number; data?: string };
  exit?: { exitCode?: number; signal?: number; reason?: string };
  error?: { status?: string; message?: string; reason?: string };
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
  private kept: KeptTerminal;
  private readonly replayedUntil: number;
  /** Only the page that opened the shell last numbers its input. Another one may also be typing. */
  private readonly owner = new TerminalOwner();
  /** Input of this page. `end` counts the bytes since the page was loaded. */
  private readonly inputs: { end: number; data: Uint8Array }[] = [];
  private inputBytes = 0;
  private sentBytes = 0;
  /** Bytes that the shell had got from earlier pages. Undefined until this page is connected. */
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
    this.kept = found ?? { execId: "", requestId: `console-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`, sequence: 0 };
    this.replayedUntil = this.kept.sequence;
    this.kept.sequence = Math.max(0, this.kept.sequence - REPLAYED_BYTES);
    keepTerminal(sandbox, { ...this.kept, sequence: this.replayedUntil });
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

  /** Sends the input that the shell has not got. `received` is not known after a restart of the agent. */
  private sendMissingInput(received?: number): void {
    this.earlierBytes ??= received ?? 0;
    const known = this.owner.isThisPage && received !== undefined;
    const got = known ? received - this.earlierBytes : this.sentBytes;
    for (const input of [...this.inputs]) if (input.end > got) this.sendInput(input);
  }

  private connect(): void {
    const base = `/v1/sandboxes/${part(this.sandbox)}/execs`;
    const { execId, requestId, sequence } = this.kept;
    const opened = socket(execId ? `${base}/${part(execId)}:attach` : base);
    this.socket = opened;
    this.isStarted = false;
    const start = execId
      ? { afterSequence: String(sequence) }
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
      this.kept.execId = started.execId;
      this.owner.claim(started.execId);
      keepTerminal(this.sandbox, { ...this.kept, sequence: Math.max(this.kept.sequence, this.replayedUntil) });
      this.isStarted = true;
      this.events.onStatus("");
      this.resize();
      this.sendMissingInput(started.stdinSequence);
    } else if (output) {
      this.attempts = 0;
      const data = fromBase64(output.data ?? "");
      this.kept.sequence = output.sequence || this.kept.sequence + data.length;
      const isReplay = this.kept.sequence <= this.replayedUntil;
      if (!isReplay) keepTerminal(this.sandbox, this.kept);
      this.events.onOutput(data, isReplay);
    } else if (exit) {
      this.end(exit.reason === "NOT_FOUND" ? "This sandbox has no shell." : `The shell has ended with status ${exit.exitCode ?? 0}.`);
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
