// Hooks that deliver live updates from the server.
import { useEffect, useRef, useState } from "preact/hooks";
import { ApiError, type Query, watch } from "./api";
import { retryMs, toApiError } from "./state";
import type { Sandbox } from "./types";

/** Minimum time between two renders during a burst of messages. */
const DRAW_MS = 100;

interface Watched<T> {
  path: string;
  /** Returns the query. Called for each new connection. */
  query?: () => Query;
  /**
   * Gets all messages since the last call. `isNew` says that the watch has just begun, and that
   * earlier changes may be missing.
   */
  onMessages: (messages: T[], isNew: boolean) => void;
}

/**
 * Watches something while the page is visible, and reconnects automatically.
 *
 * The watch restarts when `key` changes, and does not run without a key. Returns the error that currently prevents
 * updates, if any.
 */
export function useWatch<T extends object>(key: string | undefined, watched: Watched<T>): ApiError | undefined {
  const latest = useRef(watched);
  latest.current = watched;
  const [error, setError] = useState<ApiError>();
  useEffect(() => {
    setError(undefined);
    if (key === undefined) return;
    let controller = new AbortController();
    let timer = 0;
    let drawTimer = 0;
    let failures = 0;
    let messages: T[] = [];
    let isNew = false;
    const draw = () => {
      drawTimer = 0;
      const [all, wasNew] = [messages, isNew];
      messages = [];
      isNew = false;
      latest.current.onMessages(all, wasNew);
    };
    const run = async () => {
      const { signal } = controller;
      const { path, query } = latest.current;
      try {
        await watch<T>(
          path, query?.() ?? {}, signal,
          (message) => {
            messages.push(message);
            drawTimer ||= window.setTimeout(draw, DRAW_MS);
          },
          () => {
            failures = 0;
            setError(undefined);
            messages = [];
            isNew = true;
            clearTimeout(drawTimer);
            drawTimer = window.setTimeout(draw);
          },
        );
      } catch (failure) {
        if (signal.aborted) return;
        const reason = toApiError(failure);
        failures += 1;
        // Do not show the first transient error: a server may have been replaced.
        if (failures > 1 || !reason.isTransient) setError(reason);
        if (!reason.isTransient) return;
      }
      timer = window.setTimeout(run, retryMs(failures));
    };
    // Stop the watch while the tab is hidden, and restart it when the tab becomes visible.
    const onVisibility = () => {
      controller.abort();
      clearTimeout(timer);
      if (document.hidden) return;
      controller = new AbortController();
      void run();
    };
    onVisibility();
    document.addEventListener("visibilitychange", onVisibility);
    return () => {
      document.removeEventListener("visibilitychange", onVisibility);
      controller.abort();
      clearTimeout(timer);
      clearTimeout(drawTimer);
    };
  }, [key]);
  return error;
}

interface Changes {
  sandboxes?: Sandbox[];
  revision?: number;
}

/**
 * Calls `onChanges` with all changes of sandboxes after a revision, and `onGap` if some are missing.
 *
 * After an interruption, it continues after the last revision.
 */
export function useChanges(
  revision: number | undefined,
  query: Query,
  onChanges: (sandboxes: Sandbox[]) => void,
  onGap: () => void,
): ApiError | undefined {
  const position = useRef({ start: revision, now: revision });
  if (position.current.start !== revision) position.current = { start: revision, now: revision };
  const error = useWatch<Changes>(revision ? JSON.stringify([revision, query]) : undefined, {
    path: "/v1/sandboxes:watch",
    query: () => ({ ...query, revision: position.current.now }),
    onMessages: (messages) => {
      for (const { revision: next } of messages) if (next) position.current.now = next;
      const changes = messages.flatMap((each) => each.sandboxes ?? []);
      if (changes.length) onChanges(changes);
    },
  });
  const isGap = error !== undefined && !error.isTransient;
  useEffect(() => {
    if (!isGap) return;
    const timer = window.setTimeout(onGap, retryMs(1));
    return () => clearTimeout(timer);
  }, [isGap]);
  return isGap ? undefined : error;
}
