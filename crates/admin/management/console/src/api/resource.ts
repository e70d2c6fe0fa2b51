import { useEffect, useState } from "preact/hooks";
import { parseExact } from "../lib/json";
import { paused, refreshSeconds } from "../lib/preferences";
import { Store } from "../lib/store";
import { ApiError, request } from "./client";

const TIMEOUT_MS = 30_000;

/** With both `data` and `error`, the last refresh failed and `data` is from `loadedAt`. */
export interface Resource<T> {
  data?: T;
  error?: ApiError;
  loadedAt?: number;
  /** Whether the result still belongs to the previous query string. */
  pending?: boolean;
}

interface Options {
  poll?: boolean;
  /** Overrides the user's refresh interval. */
  seconds?: number;
  /** Keeps large integers exact, as message headers require. */
  exact?: boolean;
}

const revision = new Store(0);

/** Reloads everything on screen, for example after a change. */
export const refreshAll = () => revision.set(revision.value + 1);

/**
 * Loads `url`, unless it is `undefined`, and polls it while the tab is visible. The interval starts
 * when a response arrives, so requests never overlap. The previous data stays on screen while only
 * the query string changes.
 */
export function useResource<T>(
  url: string | undefined,
  { poll = true, seconds, exact }: Options = {},
): Resource<T> {
  const object = url?.split("?")[0];
  const [state, setState] = useState<Resource<T> & { object?: string; url?: string }>({});

  useEffect(() => {
    if (url === undefined) return;
    let timer: number | undefined;
    let inFlight: AbortController | undefined;
    const isPolling = () => poll && !paused.value && !document.hidden;

    const cancel = () => {
      clearTimeout(timer);
      inFlight?.abort();
      inFlight = undefined;
    };
    const load = async () => {
      cancel();
      const controller = (inFlight = new AbortController());
      const deadline = setTimeout(() => controller.abort(), TIMEOUT_MS);
      const result = await read<T>(url, controller.signal, exact);
      clearTimeout(deadline);
      if (inFlight !== controller) return;
      inFlight = undefined;
      const isOutage = result.error && (result.error.status === 0 || result.error.status >= 500);
      setState((old) => ({
        ...(isOutage && old.object === object && old),
        ...result,
        object,
        url,
      }));
      timer = setTimeout(resume, (seconds ?? Number(refreshSeconds.value)) * 1000);
    };
    const resume = () => {
      if (isPolling() && !inFlight) void load();
    };

    void load();
    const subscriptions = [
      revision.subscribe(load),
      paused.subscribe(resume),
      refreshSeconds.subscribe(resume),
    ];
    document.addEventListener("visibilitychange", resume);
    return () => {
      cancel();
      subscriptions.forEach((unsubscribe) => unsubscribe());
      document.removeEventListener("visibilitychange", resume);
    };
  }, [url, poll]);

  return state.object === object ? { ...state, pending: state.url !== url } : {};
}

async function read<T>(url: string, signal: AbortSignal, exact = false): Promise<Resource<T>> {
  try {
    const text = await (await request(url, { signal })).text();
    return { data: (exact ? parseExact : JSON.parse)(text), loadedAt: Date.now() };
  } catch (error) {
    if (error instanceof ApiError) return { error };
    return { error: new ApiError(0, "invalid", "The response was incomplete or invalid.") };
  }
}
