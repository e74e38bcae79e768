// Says what a drain does to each sandbox of a node.
import { get } from "../api";
import { useData } from "../state";
import type { Node, Sandbox } from "../types";
import { Loading, Problem } from "../ui";

const ROWS_MAX = 100;

function outcomeOf({ state, canSaveMemory, spec = {} }: Sandbox): string {
  if (state === "SANDBOX_STATE_FAILED") return "It is removed.";
  if (["SANDBOX_STATE_STOPPED", "SANDBOX_STATE_SAVED"].includes(state)) return "It moves with its files.";
  if (canSaveMemory && !spec.volumes?.length && (spec.image || "host") !== "host") return "It moves with its programs.";
  if (spec.onNodeLoss === "ON_NODE_LOSS_RESCHEDULE") return "Its programs end now. It moves with its files, and starts again.";
  if (spec.onNodeLoss === "ON_NODE_LOSS_RESTORE") return "Its commands can finish in this time. It starts again on another node, with its files.";
  return "Its programs end after this time. It moves with its files, and stays stopped.";
}

export function DrainOutcomes({ node }: { node: Node }) {
  const query = { node: node.id, allProjects: true, pageSize: ROWS_MAX };
  const { data, error, reload } = useData(
    (signal) => get<{ sandboxes?: Sandbox[]; nextPageToken?: string }>("/v1/sandboxes", query, signal), node.id,
  );
  if (!data) return error ? <Problem error={error} retry={reload} /> : <Loading />;
  const sandboxes = data.sandboxes?.filter(({ state }) => !state.startsWith("SANDBOX_STATE_DELET")) ?? [];
  if (!sandboxes.length) return null;
  return (
    <>
      <table>
        <thead><tr><th>Sandbox</th><th>What happens</th></tr></thead>
        <tbody>{sandboxes.map((each) => <tr key={each.id}><td>{each.name}</td><td>{outcomeOf(each)}</td></tr>)}</tbody>
      </table>
      {data.nextPageToken && <p class="quiet">These are the first {ROWS_MAX} sandboxes of the node.</p>}
    </>
  );
}
