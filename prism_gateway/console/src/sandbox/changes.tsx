// The files that a sandbox or a snapshot has added, changed and removed.
import { useState } from "preact/hooks";
import { address, getAll, type Query, request, watch } from "../api";
import { count, escapeControls, plural } from "../format";
import { useData } from "../state";
import { Empty, Loading, Problem } from "../ui";

interface Change {
  path: string;
  type: string;
  fileType?: string;
  rawPath?: string;
}

/** Limits that keep the page usable: a sandbox controls the number and the size of its changes. */
const ROWS_MAX = 1000;
const PATCH_LENGTH_MAX = 200_000;
/** As `GENERATED_PATHS` in prism_contract/names.py. */
const GENERATED = /\/(__pycache__|node_modules|codex-home|\.(git|npm|cache|[a-z]+_cache|codex|claude))(\/|$)|\.pyc$|^\/(logs\/agent|installed-agent)\//;
const DATA = "/v1/changes/data";
const TYPES: Record<string, [title: string, colour: string]> = {
  CHANGE_TYPE_ADDED: ["Added", "good"],
  CHANGE_TYPE_REMOVED: ["Removed", "bad"],
};

/** `of` has the field `sandbox` or `snapshot`. `start` is the label of the default base of the comparison. */
export function Changes({ of, start }: { of: Query; start: string }) {
  const [since, setSince] = useState("");
  const [path, setPath] = useState("/");
  const [reloadCount, setReloadCount] = useState(0);
  const query = { ...of, since, path };
  const snapshots = useData((signal) => getAll<{ snapshots?: { name: string }[] }>("/v1/snapshots", "snapshots", signal), "");
  return (
    <>
      <div class="compared">
        <label>
          Since{" "}
          <select value={since} onChange={(event) => setSince(event.currentTarget.value)}>
            <option value="">{start}</option>
            {snapshots.data?.snapshots?.map(({ name }) => <option key={name} value={name}>{name}</option>)}
          </select>
        </label>
        <label>In <input class="mono" defaultValue="/" onChange={(event) => setPath(event.currentTarget.value || "/")} /></label>
        <button type="button" onClick={() => setReloadCount(reloadCount + 1)}>Compare again</button>
        <a href={address(DATA, query)} download="changes.patch">Download a patch</a>
        <a href={address(DATA, { ...query, format: "CHANGES_FORMAT_TAR" })} download="changes.tar">Download the files</a>
      </div>
      <ChangeList key={reloadCount} query={query} />
    </>
  );
}

const hasPatch = ({ rawPath, fileType = "" }: Change): boolean =>
  !rawPath && ["FILE_TYPE_REGULAR", "FILE_TYPE_SYMLINK"].includes(fileType);

/** Lists the changes. With `opens`, expands the first file whose path contains that text, or else the first file, and folds generated files away. */
export function ChangeList({ query, opens }: { query: Query; opens?: string }) {
  const [clicked, setShown] = useState<string>();
  const [isUnfolded, setUnfolded] = useState(false);
  const isFolded = ({ path }: Change) => opens !== undefined && GENERATED.test(path) && !(opens && path.includes(opens));
  const { data, error, reload } = useData(async (signal) => {
    const found = { rows: [] as Change[], folded: [] as Change[], foldedCount: 0, total: 0 };
    await watch<{ changes?: Change[] }>("/v1/changes", query, signal, ({ changes = [] }) => {
      for (const each of changes) {
        const list = isFolded(each) ? found.folded : found.rows;
        if (list.length < ROWS_MAX) list.push(each);
        if (list === found.folded) found.foldedCount++;
      }
      found.total += changes.length;
    });
    return found;
  }, JSON.stringify([query, opens]));
  const rows = data ? [...data.rows, ...(isUnfolded ? data.folded : [])] : [];
  const unfoldedCount = data ? data.total - (isUnfolded ? 0 : data.foldedCount) : 0;
  const files = opens === undefined ? [] : data?.rows.filter(hasPatch) ?? [];
  const shown = clicked ?? (files.find(({ path }) => path.includes(opens!)) ?? files[0])?.path;
  return (
    <>
      {error && <Problem error={error} retry={reload} />}
      {!data && !error && <Loading />}
      {data && !data.total && <Empty title="Nothing has changed" />}
      {rows.length > 0 && (
        <table class="list changes">
          <thead><tr><th>Change</th><th>Path</th></tr></thead>
          <tbody>
            {rows.map((each) => {
              const [title, colour] = TYPES[each.type] ?? ["Changed", ""];
              const isShown = shown === each.path;
              return (
                <tr>
                  <td><span class={`state ${colour}`}>{title}</span></td>
                  <td class="long">
                    {hasPatch(each)
                      ? <button type="button" class="link mono" aria-expanded={isShown} onClick={() => setShown(isShown ? "" : each.path)}>{escapeControls(each.path)}</button>
                      : <span class="mono">{escapeControls(each.path)}</span>}
                    {isShown && <Patch query={{ ...query, path: each.path }} />}
                  </td>
                </tr>
              );
            })}
          </tbody>
        </table>
      )}
      {!!data?.foldedCount && (
        <p>
          <button type="button" class="link" aria-expanded={isUnfolded} onClick={() => setUnfolded(!isUnfolded)}>
            {isUnfolded ? "Hide" : "Show"} {plural(data.foldedCount, "generated path")}
          </button>
        </p>
      )}
      {unfoldedCount > rows.length && <p class="quiet">These are the first {count(rows.length)} of {count(unfoldedCount)}. Compare only one directory to see others.</p>}
    </>
  );
}

function Patch({ query }: { query: Query }) {
  const { data, error, reload } = useData(async (signal) => {
    const url = address(DATA, { ...query, format: "CHANGES_FORMAT_PATCH_WITHOUT_BINARIES" });
    const reader = (await request("GET", url, undefined, signal)).body!.pipeThrough(new TextDecoderStream()).getReader();
    let text = "";
    for (let part = await reader.read(); !part.done; part = await reader.read()) {
      text += part.value;
      if (text.length > PATCH_LENGTH_MAX) {
        await reader.cancel();
        return `${text.slice(0, PATCH_LENGTH_MAX)}\n[The rest is in the download.]`;
      }
    }
    return text || "Its contents are the same.";
  }, JSON.stringify(query));
  if (error) return <Problem error={error} retry={reload} />;
  if (data === undefined) return <Loading />;
  const colours: Record<string, string> = { "+": "added", "-": "removed" };
  // Drop the header of the patch: the row already shows the path, and the hashes are not useful.
  const lines = escapeControls(data).split("\n");
  const begin = lines.findIndex((line) => line.startsWith("@@"));
  const shown = lines.filter((line, at) => at >= begin || !/^(diff|index|---|\+\+\+) /.test(line));
  return <pre>{shown.map((line) => <span class={colours[line[0]]}>{line}{"\n"}</span>)}</pre>;
}
