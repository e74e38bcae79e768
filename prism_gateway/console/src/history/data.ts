// Reads histories and their steps from the REST API.
import { get, encodeSegment, type Query } from "../api";
import type { ExecInfo, Labels, ProtectionLag } from "../types";

export interface History {
  sandboxId: string;
  sandboxName: string;
  labels?: Labels;
  image?: string;
  createTime?: string;
  updateTime?: string;
  /** Not set while the sandbox exists. */
  expireTime?: string;
  lastStep?: number;
  commands?: number;
  gaps?: number;
  scores?: Record<string, number>;
  metadata?: Labels;
  cpuS?: number;
  durationS?: number;
  peakMemoryBytes?: number;
  parent?: { sandboxId: string; step?: number };
  clusterFault?: string;
  recoveries?: number;
  noticedRecoveries?: number;
  resumedRecoveries?: number;
  turns?: number;
  dataBytes?: number;
  protectionLag?: ProtectionLag;
  /** Why the numbers may be too low. */
  warning?: string;
}

/** All strings of a step are untrusted: programs in the sandbox control them. */
export interface Step {
  number?: number;
  kind?: string;
  argv?: string[];
  message?: string;
  reason?: string;
  startTime?: string;
  endTime?: string;
  exit?: ExecInfo["exit"] & { step?: number; usage?: Usage };
  execId?: string;
  /** In base64. */
  output?: string;
  outputBytes?: number;
  snapshot?: string;
  previousSnapshot?: string;
  gap?: string;
  overlaps?: boolean;
  changedPaths?: string[];
  changedCount?: number;
  /** These come last in `changedPaths`. */
  generatedCount?: number;
  programs?: string[];
  resumes?: boolean;
  addedBytes?: number;
}

export interface StepPage {
  steps?: Step[];
  nextPageToken?: string;
  warning?: string;
}

export interface HistoryPage {
  histories?: History[];
  nextPageToken?: string;
  totalSize?: number;
  /** Why histories may be missing. */
  warning?: string;
}

export type ReadHistories = (signal: AbortSignal) => Promise<HistoryPage>;

/** A search of steps and an export make a request for each history, so they take only this many. */
export const HISTORIES_MAX = 1000;
const PAGE_SIZE = 1000;
/** Number of concurrent requests. A browser has six connections to the gateway, and the rest of the page needs some. */
const READERS = 4;

export const numberOf = (step: Step): number => step.number ?? 0;

export const isTurn = (step: Step): boolean => step.kind === "STEP_KIND_TURN";

export const secondsOf = ({ startTime, endTime }: Step): number =>
  startTime && endTime ? Math.max(0, Number(nanosecondsOf(endTime) - nanosecondsOf(startTime))) / 1e9 : 0;

/** A `Date` has only milliseconds. */
function nanosecondsOf(time: string): bigint {
  const [whole, fraction = ""] = time.replace("Z", "").split(".");
  return BigInt(Date.parse(`${whole}Z`)) * 1_000_000n + BigInt(fraction.padEnd(9, "0"));
}

/** Returns the first `HISTORIES_MAX` histories of a list. `nextPageToken` is set if there are more. */
export async function readHistories(query: Query, signal: AbortSignal): Promise<HistoryPage> {
  const histories: History[] = [];
  let page: HistoryPage = {};
  let warning: string | undefined;
  do {
    page = await get("/v1/histories", { ...query, pageSize: HISTORIES_MAX - histories.length, pageToken: page.nextPageToken }, signal);
    histories.push(...(page.histories ?? []));
    warning ||= page.warning;
  } while (page.nextPageToken && histories.length < HISTORIES_MAX);
  return { ...page, histories, warning };
}

/** Yields the pages with the steps of a sandbox. A page can be empty although others follow. */
export async function* readSteps(sandboxId: string, query: Query, signal: AbortSignal): AsyncGenerator<StepPage> {
  let pageToken: string | undefined;
  do {
    const page: StepPage =
      await get(`/v1/histories/${encodeSegment(sandboxId)}/steps`, { pageSize: PAGE_SIZE, ...query, pageToken }, signal);
    yield page;
    pageToken = page.nextPageToken;
  } while (pageToken);
}

/** Calls `visit` for each history, for a few at a time. After a failure, it begins no further calls. */
export async function visitAll(histories: History[], visit: (history: History) => Promise<void>): Promise<void> {
  // A loop that fails closes the generator for all readers.
  const queue = (function* () { yield* histories; })();
  const reader = async () => {
    for (const history of queue) await visit(history);
  };
  await Promise.all(Array.from({ length: READERS }, reader));
}

/** The resource usage of a sandbox during a command. */
interface Usage {
  cpuTime?: string;
  peakMemoryBytes?: number;
  writtenBytes?: number;
  oomKills?: number;
  overlaps?: boolean;
}
