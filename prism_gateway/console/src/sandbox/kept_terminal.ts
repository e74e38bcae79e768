// Remembers the shell of a terminal, so that the page finds it again after it was reloaded.

/** The command of a terminal. Without a locale, bash drops all input that is not ASCII. */
export const SHELL = ["/bin/sh", "-c", 'export LANG="${LANG:-C.UTF-8}"; command -v bash >/dev/null && exec bash -l; exec sh -l'];

export interface StoredTerminal {
  /** Id of the command. Empty while it is not known whether the command has started. */
  execId: string;
  /** Idempotency key of the command: a second attempt does not start a second shell. */
  requestId?: string;
  /** Bytes of output that this page has shown. */
  sequence: number;
}

const key = (sandbox: string): string => `terminal ${sandbox}`;

export function findTerminal(sandbox: string): StoredTerminal | undefined {
  try {
    return JSON.parse(sessionStorage.getItem(key(sandbox)) ?? "") as StoredTerminal;
  } catch {
    return undefined;
  }
}

export const storeTerminal = (sandbox: string, stored: StoredTerminal): void =>
  sessionStorage.setItem(key(sandbox), JSON.stringify(stored));

export const forgetTerminal = (sandbox: string): void => sessionStorage.removeItem(key(sandbox));

/** Tracks which of several pages with the same shell opened it last. */
export class TerminalOwner {
  private readonly page = crypto.getRandomValues(new Uint32Array(4)).join("-");
  private execId = "";

  /** Whether this page opened the shell last. */
  get isThisPage(): boolean {
    return localStorage.getItem(ownerKey(this.execId)) === this.page;
  }

  /** Makes this page the owner, but only on its first connection. */
  claim(execId: string): void {
    if (this.execId) return;
    this.execId = execId;
    localStorage.setItem(ownerKey(execId), this.page);
  }

  close(): void {
    if (this.isThisPage) localStorage.removeItem(ownerKey(this.execId));
  }
}

const ownerKey = (execId: string): string => `terminal owner ${execId}`;
