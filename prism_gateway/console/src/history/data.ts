// Reads histories and their steps from the REST API.
import { get, encodeSegment, type Query } from "../api";
import { labelQuery } from "../labels";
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
  failedCommands?: number;
  gaps?: number;
  lastExitCode?: number;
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
  addedBytes?: number;
}

export interface StepPage {
  steps?: Step[];
  nextPageToken?: string;
  warning?: string;
}

/** The filter that selects histories. */
export interface Selection {
  /** "KEY=VALUE, …" */
  label: string;
  onlyFailed: boolean;
}

const PAGE_SIZE = 1000;
/** Number of concurrent requests. A browser has six connections to the gateway, and the rest of the page needs some. */
const READERS = 4;

export const numberOf = (step: Step): number => step.number ?? 0;

export const secondsOf = ({ startTime = "", endTime = "" }: Step): number =>
  Math.max(0, Date.parse(endTime) - Date.parse(startTime)) / 1000 || 0;

/** Whether the last command has failed, by the same rule as CountHistories. */
export const hasFailed = (history: History): boolean => Boolean(history.commands) && history.lastExitCode !== 0;

/** Yields the selected histories, the latest first. `pageSize` is the number that the caller expects to need. */
export async function* readHistories(
  { label, onlyFailed }: Selection, signal: AbortSignal, pageSize = PAGE_SIZE,
): AsyncGenerator<History> {
  const query = { ...labelQuery(label), pageSize: onlyFailed ? PAGE_SIZE : Math.min(pageSize, PAGE_SIZE) };
  let pageToken: string | undefined;
  do {
    const page: { histories?: History[]; nextPageToken?: string } =
      await get("/v1/histories", { ...query, pageToken }, signal);
    yield* (page.histories ?? []).filter((each) => !onlyFailed || hasFailed(each));
    pageToken = page.nextPageToken;
  } while (pageToken);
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
export async function visitAll(
  histories: AsyncGenerator<History>, visit: (history: History) => Promise<void>,
): Promise<void> {
  const reader = async () => {
    for await (const history of histories) await visit(history);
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
