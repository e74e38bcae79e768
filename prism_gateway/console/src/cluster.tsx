// The state of the cluster and of its nodes, which several pages show.
import { type ComponentChildren, createContext } from "preact";
import { useContext, useEffect, useRef, useState } from "preact/hooks";
import { type ApiError, getAll } from "./api";
import { type Load, type Loaded, useData, usePolling } from "./state";
import type { Cluster, Node } from "./types";
import { useWatch } from "./watch";

interface Watching<T> {
  data?: T;
  error?: ApiError;
}

const ClusterContext = createContext<Watching<Cluster>>({});

/** Watches the cluster and provides its state to the child components. */
export function ClusterWatch({ children }: { children: ComponentChildren }) {
  const [data, setData] = useState<Cluster>();
  const error = useWatch<Cluster>("", {
    path: "/v1/cluster:watch",
    onMessages: (messages) => messages.length > 0 && setData(messages.at(-1)),
  });
  return <ClusterContext.Provider value={{ data, error }}>{children}</ClusterContext.Provider>;
}

export const useCluster = (): Watching<Cluster> => useContext(ClusterContext);

/** Polling interval for the resource usage of nodes. All other data arrives through watches. */
const REPORT_MS = 5000;
/** The interval grows with the number of nodes, because a long list is expensive for the leader. */
const REPORT_MS_PER_NODE = 100;

/**
 * Returns `total`, `used`, `shortage` and `protectionLag` of each node, by its id. The watch does not report
 * changes of these fields: any control node can serve it, and only the leader measures them.
 */
function useReports(): Map<string, Pick<Node, "total" | "used" | "shortage" | "protectionLag">> {
  const { data, error, reload } = useData(
    (signal) => getAll<{ nodes?: Node[] }>("/v1/nodes", "nodes", signal), "reports",
  );
  usePolling({ data, error, reload }, Math.max(REPORT_MS, REPORT_MS_PER_NODE * (data?.nodes?.length ?? 0)));
  return new Map((data?.nodes ?? []).map(({ id, total, used, shortage, protectionLag }) => [id, { total, used, shortage, protectionLag }]));
}

/** Returns all nodes in the order of their names. */
export function useNodes(): Watching<Node[]> {
  const reports = useReports();
  const [data, setData] = useState<Node[]>();
  const error = useWatch<{ node?: Node; removed?: boolean }>("", {
    path: "/v1/nodes:watch",
    onMessages: (messages, isNew) => setData((old = []) => {
      const nodes = new Map(isNew ? [] : old.map((each) => [each.id, each]));
      for (const { node, removed } of messages) {
        if (removed) nodes.delete(node!.id);
        else if (node) nodes.set(node.id, node);
      }
      return [...nodes.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
    }),
  });
  return { data: data?.map((node) => ({ ...node, ...reports.get(node.id) })), error };
}

/** Minimum time between reloads for changes in usage, which are constant in a busy cluster. */
const USAGE_RELOAD_MS = 5000;

/**
 * Loads a list like `useData`, and reloads it as soon as an item is added, removed or edited.
 *
 * Most lists also show the usage by sandboxes. With `showsUsage`, a change in usage also causes a reload, but at a
 * limited rate.
 */
export function useList<T>(
  name: "images" | "projects" | "secrets" | "tokens" | "volumes", load: Load<T>, showsUsage = true,
): Loaded<T> {
  const loaded = useData(load, name);
  const cluster = useCluster().data;
  const change = cluster && (cluster.listChanges?.[name] ?? "");
  const usage = showsUsage ? cluster?.commitIndex : undefined;
  const last = useRef({ change, usage, timeMs: 0 });
  useEffect(() => {
    const { current } = last;
    if (current.change === undefined) last.current = { change, usage, timeMs: 0 };
    else if (current.change !== change || current.usage !== usage) {
      const pauseMs = current.change === change ? current.timeMs + USAGE_RELOAD_MS - Date.now() : 0;
      const timer = window.setTimeout(() => {
        last.current = { change, usage, timeMs: Date.now() };
        loaded.reload();
      }, Math.max(0, pauseMs));
      return () => clearTimeout(timer);
    }
  }, [change, usage]);
  return loaded;
}
