// Hooks that several pages use.
import { useCallback, useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError } from "./api";

/** The current route: the part of the URL after `#/`, and its query. */
export interface Route {
  path: string[];
  query: URLSearchParams;
}

/** Decodes a segment of a path. A segment with a stray "%" stays as it is. */
function decodeSegment(text: string): string {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

export function readRoute(): Route {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  return { path: path.split("/").map(decodeSegment), query: new URLSearchParams(query) };
}

/** Navigates to another URL, without a new entry for the browser's Back button. */
export function replaceRoute(address: string): void {
  history.replaceState(null, "", address);
  dispatchEvent(new HashChangeEvent("hashchange"));
}

export function useRoute(): Route {
  const [route, setRoute] = useState(readRoute);
  // `useEffect` would run after the page is drawn, and miss a change until then.
  useLayoutEffect(() => {
    const update = () => setRoute(readRoute());
    addEventListener("hashchange", update);
    return () => removeEventListener("hashchange", update);
  }, []);
  return route;
}

export interface Loaded<T> {
  data?: T;
  error?: ApiError;
  reload: () => void;
}

const RETRY_MS = 1000;
const DOUBLINGS_MAX = 3;

/**
 * Returns the retry delay after this many failures. The delay has jitter, because all pages notice a restart of the
 * gateway at the same moment, and must not all reconnect at once.
 */
export const retryMs = (failures: number): number =>
  RETRY_MS * 2 ** Math.min(Math.max(failures - 1, 0), DOUBLINGS_MAX) * (0.5 + Math.random());

/** Loads data. It can show a part of the data before the rest arrives. */
export type Load<T> = (signal: AbortSignal, show: (part: T) => void) => Promise<T>;

/**
 * Loads data when `key` changes, and when the tab becomes visible again.
 *
 * If a later attempt fails, the earlier data stays, with the error beside it. Transient errors
 * are retried.
 */
export function useData<T>(load: Load<T>, key: string): Loaded<T> {
  const [state, setState] = useState<{ data?: T; error?: ApiError; key: string }>({ key });
  const [reloadCount, setReloadCount] = useState(0);
  const latest = useRef(load);
  latest.current = load;
  // This effect does not wait until the browser has drawn the page.
  useLayoutEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    let timer = 0;
    let failures = 0;
    const run = async () => {
      // Do not load data for a hidden tab.
      if (document.hidden) return;
      try {
        const show = (data: T) => {
          if (!signal.aborted) setState({ data, key });
        };
        show(await latest.current(signal, show));
        failures = 0;
      } catch (failure) {
        if (signal.aborted) return;
        const error = toApiError(failure);
        setState((old) => ({ data: old.key === key ? old.data : undefined, error, key }));
        if (error.isTransient) timer = window.setTimeout(run, retryMs(++failures));
      }
    };
    const onVisibility = () => {
      clearTimeout(timer);
      void run();
    };
    document.addEventListener("visibilitychange", onVisibility);
    void run();
    return () => {
      document.removeEventListener("visibilitychange", onVisibility);
      controller.abort();
      clearTimeout(timer);
    };
  }, [key, reloadCount]);
  const reload = useCallback(() => setReloadCount((old) => old + 1), []);
  return state.key === key ? { data: state.data, error: state.error, reload } : { reload };
}

export const toApiError = (error: unknown): ApiError =>
  error instanceof ApiError ? error : new ApiError(0, "", String((error as Error)?.message ?? error));

/**
 * Reloads data `pauseMs` after each answer, or never if that is undefined. A fixed interval would cancel every
 * request that takes longer.
 */
export function usePolling({ data, error, reload }: Loaded<unknown>, pauseMs: number | undefined): void {
  useEffect(() => {
    if ((!data && !error) || pauseMs === undefined) return;
    const timer = setTimeout(reload, pauseMs);
    return () => clearTimeout(timer);
  }, [data, error, pauseMs]);
}

/** Renders again every `intervalMs`, so that relative times stay current. */
export function useClock(intervalMs = 1000): void {
  const [, setReloadCount] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => setReloadCount((old) => old + 1), intervalMs);
    return () => clearInterval(timer);
  }, [intervalMs]);
}
