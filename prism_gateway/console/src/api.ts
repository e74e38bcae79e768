// Calls of the REST API. The browser sends the session's cookie by itself.
import type { Caller, Session } from "./types";

/** An error of the API, with a human-readable message. */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    readonly reason: string,
    message: string,
  ) {
    super(message);
  }

  /** Whether the same request can succeed later: the gateway or the cluster is busy or unavailable. */
  get isTransient(): boolean {
    return this.status >= 500 || this.status === 429 || this.reason === "UNREACHABLE" || this.reason === "INTERRUPTED";
  }
}

type Value = string | number | boolean | undefined;
export type Query = Record<string, Value | Value[]>;

const PROJECT = "prism-project";
const REGION = "prism-region";
let onSignedOut = () => {};

/** Reports that the session is no longer valid. */
export const endSession = (): void => onSignedOut();

/** Calls `listener` whenever the session is no longer valid. */
export function whenSignedOut(listener: () => void): void {
  onSignedOut = listener;
}

/** The project that an operator has chosen. If empty, the token's project is used. */
export const chosenProject = (): string => sessionStorage.getItem(PROJECT) ?? "";

export function chooseProject(name: string): void {
  sessionStorage.setItem(PROJECT, name);
}

/** The region in the URL of the page. If empty, the gateway's region is used. */
export const chosenRegion = (): string => new URLSearchParams(location.hash.split("?")[1]).get("region") ?? "";

/** Returns the query parameter that overrides the page's region. An empty name means the gateway's region. */
export const inRegion = (name: string): Query => ({ [REGION]: name });

/** Returns the name of a sandbox for prismctl, with the region as a prefix if one is chosen. */
export const fullName = ({ name }: { name: string }): string => (chosenRegion() ? `${chosenRegion()}/${name}` : name);

/**
 * Returns the URL of a page. It includes the project and the region, so that the page is the same in a new tab, and
 * for other people.
 *
 * @param query Can override the `region` of this page. An empty region means the gateway's region.
 * @param project The project of the page. The default is the project that an operator has chosen.
 */
export function link(path: string, query: Record<string, string> = {}, project = chosenProject()): string {
  const { region = chosenRegion(), ...rest } = query;
  const text = new URLSearchParams({ ...rest, ...(project && { project }), ...(region && { region }) }).toString();
  return text ? `#/${path}?${text}` : `#/${path}`;
}

/** Returns the name of a sandbox's project if it is not the one that an operator has chosen. */
export function otherProject({ project: name }: { project?: string }): string {
  const project = name || "default";
  return project === (chosenProject() || "default") ? "" : project;
}

/** Returns the URL of an API request. Links and WebSockets cannot send the project and the region as headers. */
export function address(path: string, query: Query = {}): string {
  const pairs = new URLSearchParams();
  for (const [name, value] of Object.entries({ ...inRegion(chosenRegion()), ...query })) {
    // An empty parameter is the default, but a label can have an empty value.
    const keepsEmpty = name.startsWith("labelSelector.");
    for (const each of Array.isArray(value) ? value : [value]) {
      if (each !== undefined && (each !== "" || keepsEmpty)) pairs.append(name, String(each));
    }
  }
  if (chosenProject()) pairs.append(PROJECT, chosenProject());
  const text = pairs.toString();
  return text ? `${path}?${text}` : path;
}

/** Encodes a text as one segment of a URL path. */
export const encodeSegment = (text: string): string => encodeURIComponent(text);

const interrupted = () => new ApiError(0, "INTERRUPTED", "The connection to the gateway was interrupted.");
const unreachable = () => new ApiError(0, "UNREACHABLE", "The gateway does not answer. Check that it is running.");

/** The body of an error response. */
interface Failure {
  code?: number;
  message?: string;
  reason?: string;
  details?: { fieldViolations?: { field: string }[] }[];
}

/** Returns the form label for a request field: `spec.limits.memoryBytes` is "Memory". */
function title(field: string): string {
  const name = field.replace(/\[.*/, "").replace(/.*\./, "").replace(/(Bytes|Millicores|Max)$/, "");
  if (name === "cpu") return "CPU";
  const words = name.replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`);
  return words.charAt(0).toUpperCase() + words.slice(1);
}

function readFailure({ code = 500, reason, message, details }: Failure = {}): ApiError {
  const field = details?.find((each) => each.fieldViolations)?.fieldViolations?.[0]?.field;
  if (field && message?.startsWith(`${field}:`)) message = title(field) + message.slice(field.length);
  return new ApiError(code, reason ?? "", message ?? `The gateway answered with status ${code}.`);
}

async function toError(response: Response): Promise<ApiError> {
  const body = await response.json().catch(() => undefined);
  return readFailure({ ...body?.error, code: response.status });
}

/** Makes a request, and throws an ApiError if it fails. `timeoutS` is for calls that may wait long. */
export async function request(
  method: string,
  url: string,
  body?: BodyInit | object,
  signal?: AbortSignal,
  timeoutS?: number,
): Promise<Response> {
  const isJson = body !== undefined && !(body instanceof Blob) && typeof body !== "string";
  let response: Response;
  try {
    response = await fetch(url, {
      method,
      signal,
      headers: {
        ...(isJson && { "content-type": "application/json" }),
        ...(timeoutS && { "prism-timeout": String(timeoutS) }),
        // The pages show the warning of an incomplete search above its results.
        "prism-allow-partial": "true",
      },
      body: isJson ? JSON.stringify(body) : (body as BodyInit | undefined),
    });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw unreachable();
  }
  if (response.status === 401 && !url.startsWith("/session")) endSession();
  if (!response.ok) throw await toError(response);
  return response;
}

/** Returns the name, role and project of a token. */
export async function callerOf(token: string): Promise<Caller> {
  let response: Response;
  try {
    response = await fetch("/v1/caller", { headers: { authorization: `Bearer ${token}` } });
  } catch {
    throw unreachable();
  }
  if (response.status === 401) {
    throw new ApiError(401, "", "The token of this link is not valid any more. Run `prismctl console` for a new link.");
  }
  if (!response.ok) throw await toError(response);
  return response.json();
}

export async function get<T>(path: string, query?: Query, signal?: AbortSignal): Promise<T> {
  const response = await request("GET", address(path, query), undefined, signal);
  const text = await response.text().catch((error) => {
    throw signal?.aborted ? error : interrupted();
  });
  return JSON.parse(text);
}

/** The result of `getAll`. `nextPageToken` is set if the list has more items than were read. */
export interface Pages {
  nextPageToken?: string;
}

const PAGE_SIZE = 1000;
/** Maximum number of API pages to read. More rows would make the console slow. */
const PAGES_MAX = 10;

/** Reads up to 10,000 items of a paginated list. `name` is the response field that holds the items. */
export async function getAll<T extends object>(
  path: string, name: keyof T & string, signal?: AbortSignal,
): Promise<T & Pages> {
  const items: unknown[] = [];
  let pageToken: string | undefined;
  for (let number = 1; ; number++) {
    const page = await get<T & Pages>(path, { pageSize: PAGE_SIZE, pageToken }, signal);
    items.push(...((page[name] as unknown[] | undefined) ?? []));
    pageToken = page.nextPageToken;
    if (!pageToken || number === PAGES_MAX) return { ...page, [name]: items };
  }
}

export async function post<T>(
  path: string,
  body: object = {},
  signal?: AbortSignal,
  timeoutS?: number,
): Promise<T> {
  return (await request("POST", address(path), body, signal, timeoutS)).json();
}

export async function remove<T>(path: string, query?: Query): Promise<T> {
  return (await request("DELETE", address(path, query))).json();
}

/** Makes a call that responds with server-sent events, and throws an ApiError if it fails. */
export async function stream<T>(path: string, body: object, onMessage: (message: T) => void): Promise<void> {
  const response = await request("POST", address(path), body);
  const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read().catch(() => ({ done: true, value: undefined }));
    if (done) throw interrupted();
    const events = (rest + value).split("\n\n");
    rest = events.pop()!;
    for (const event of events) {
      const lines = event.split("\n");
      const read = (field: string) =>
        lines.find((line) => line.startsWith(`${field}:`))?.slice(field.length + 1).trim();
      const data = read("data");
      const kind = read("event");
      if (kind === "end") return;
      if (kind === "error") throw readFailure(JSON.parse(data ?? "{}").error);
      if (data) onMessage(JSON.parse(data));
    }
  }
}

/** A watch counts as broken after this time without a message. The gateway sends a keepalive every 15 seconds. */
const WATCH_TIMEOUT_MS = 40_000;

/**
 * Reads the messages of a watch until it ends, and throws an ApiError if it fails.
 *
 * Watches are WebSockets: a browser allows only six HTTP connections per server, shared by all its tabs.
 * `onBegin` is called before the first message, when the server has begun to watch.
 */
export async function watch<T extends object>(
  path: string,
  query: Query,
  signal: AbortSignal,
  onMessage: (message: T) => void,
  onBegin?: () => void,
): Promise<void> {
  const opened = socket(path, query);
  let timer = 0;
  let isAccepted = false;
  let hasBegun = false;
  let error: ApiError | undefined;
  let stop = () => {};
  const code = await new Promise<number>((resolve) => {
    const wait = () => {
      clearTimeout(timer);
      // A computer that was asleep does not notice that its connections have ended.
      timer = window.setTimeout(() => resolve(0), WATCH_TIMEOUT_MS);
    };
    wait();
    stop = () => resolve(0);
    signal.addEventListener("abort", stop);
    opened.onopen = () => (isAccepted = true);
    opened.onclose = (event) => resolve(event.code);
    opened.onmessage = ({ data }) => {
      if (signal.aborted) return;
      wait();
      const message = JSON.parse(data);
      if (message.error) {
        error = readFailure(message.error);
        return;
      }
      if (!hasBegun) onBegin?.();
      hasBegun = true;
      // An empty message is a keepalive.
      if (Object.keys(message).length) onMessage(message);
    };
  });
  clearTimeout(timer);
  signal.removeEventListener("abort", stop);
  opened.close();
  signal.throwIfAborted();
  if (error?.status === 401) endSession();
  if (error) throw error;
  if (code === 1000) return;
  if (!isAccepted) await explainRefusal();
  throw interrupted();
}

/** Throws an ApiError that explains a refused WebSocket. Scripts cannot read the handshake's response. */
async function explainRefusal(): Promise<never> {
  const session: Session = await (await request("GET", "/session")).json();
  if (session.tokensRequired && !session.signedIn) endSession();
  throw new ApiError(0, "INTERRUPTED", "Live updates are not working. A proxy in front of the gateway must forward WebSockets.");
}

/** Opens a WebSocket of the API. */
export function socket(path: string, query?: Query): WebSocket {
  const url = new URL(address(path, query), location.href);
  url.protocol = url.protocol === "https:" ? "wss:" : "ws:";
  return new WebSocket(url);
}
