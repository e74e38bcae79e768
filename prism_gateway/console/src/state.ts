// Hooks that several pages use.
import { useCallback, useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError } from "./api";

/** The page's place: the part of the address after `#/`, and its query. */
export interface Place {
  path: string[];
  query: URLSearchParams;
}

export function readPlace(): Place {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  return { path: path.split("/").map(decodeURIComponent), query: new URLSearchParams(query) };
}

/** Shows another address, without a new entry for the browser's Back button. */
export function replacePlace(address: string): void {
  history.replaceState(null, "", address);
  dispatchEvent(new HashChangeEvent("hashchange"));
}

export function usePlace(): Place {
  const [place, setPlace] = useState(readPlace);
  // `useEffect` would run after the page is drawn, and miss a change until then.
  useLayoutEffect(() => {
    const update = () => setPlace(readPlace());
    addEventListener("hashchange", update);
    return () => removeEventListener("hashchange", update);
  }, []);
  return place;
}

export interface Loaded<T> {
  data?: T;
  error?: ApiError;
  reload: () => void;
}

const RETRY_MS = 1000;
const DOUBLED_MAX = 3;

/**
 * Returns how long to wait after so many failures. All pages notice at the same moment that a gateway has
 * restarted, and must not all come back at once.
 */
export const retryMs = (failures: number): number =>
  RETRY_MS * 2 ** Math.min(Math.max(failures - 1, 0), DOUBLED_MAX) * (0.5 + Math.random());

/** Loads data. It can show a part of the data before the rest arrives. */
export type Load<T> = (signal: AbortSignal, show: (part: T) => void) => Promise<T>;

/**
 * Loads data when `key` changes, and when somebody comes back to the page.
 *
 * If a later attempt fails, the earlier data stays, with the error beside it. Failures of the
 * cluster, rather than of the request, end by themselves, so it tries again.
 */
export function useData<T>(load: Load<T>, key: string): Loaded<T> {
  const [state, setState] = useState<{ data?: T; error?: ApiError; key: string }>({ key });
  const [turn, setTurn] = useState(0);
  const latest = useRef(load);
  latest.current = load;
  // This effect does not wait until the browser has drawn the page.
  useLayoutEffect(() => {
    const control = new AbortController();
    const { signal } = control;
    let timer = 0;
    let failures = 0;
    const run = async () => {
      // Nobody sees a hidden page.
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
        if (error.isPassing) timer = window.setTimeout(run, retryMs(++failures));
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
      control.abort();
      clearTimeout(timer);
    };
  }, [key, turn]);
  const reload = useCallback(() => setTurn((old) => old + 1), []);
  return state.key === key ? { data: state.data, error: state.error, reload } : { reload };
}

export const toApiError = (error: unknown): ApiError =>
  error instanceof ApiError ? error : new ApiError(0, "", String((error as Error)?.message ?? error));

/** Calls a function every `intervalMs`. */
export function useInterval(act: () => void, intervalMs: number): void {
  useEffect(() => {
    const timer = setInterval(act, intervalMs);
    return () => clearInterval(timer);
  }, [act, intervalMs]);
}

/** Renders again every `intervalMs`, so that ages stay true. */
export function useClock(intervalMs = 1000): void {
  const [, setTurn] = useState(0);
  useInterval(useCallback(() => setTurn((old) => old + 1), []), intervalMs);
}
