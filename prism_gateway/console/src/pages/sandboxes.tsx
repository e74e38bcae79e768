// The list of sandboxes. The server filters it, and the page stays small however many there are.
import { useEffect, useLayoutEffect, useState } from "preact/hooks";
import { chosenRegion, fullName, get, getAll, inRegion, link, otherProject, post } from "../api";
import { useCluster } from "../cluster";
import { ago, count, dateTime, parsePairs, plural, sentence, shortImage, enumLabel } from "../format";
import { isSelector, labelQuery, userLabels } from "../labels";
import { SandboxActions } from "../sandbox/actions";
import { CreateSandbox } from "../sandbox/create";
import { SandboxPage } from "../sandbox/page";
import { addressName, UnreachableRegion, useRegions } from "../regions";
import { useRole } from "../roles";
import { type Route, replaceRoute, useClock, useData } from "../state";
import type { Node, Region, Sandbox } from "../types";
import { Dialog, Empty, Heading, Loading, Problem, State, TextFilter } from "../ui";
import { useChanges } from "../watch";

const PAGE_SIZE = 50;
/** Maximum number of names in the dialog that confirms a deletion. */
const NAMED_MAX = 10;
/** Maximum number of requests per page. The server limits the time of each search, and may return a partial page. */
const REQUESTS_MAX = 20;
/** The watch adds rows. Above this number of rows, the page is reloaded. */
const ROWS_MAX = 4 * PAGE_SIZE;
const STATES = [
  "READY", "PENDING", "SCHEDULED", "STARTING", "PAUSED", "SAVED", "STOPPING", "STOPPED", "QUEUED",
  "FAILED", "LOST", "DELETING", "DELETED",
];

interface Filters {
  name: string;
  state: string;
  node: string;
  label: string;
  /** "all" shows the sandboxes of all projects. Only operators may ask for them. */
  projects: string;
  /** "all" shows the sandboxes of all regions. */
  regions: string;
}

interface Rows {
  rows: Sandbox[];
  next: string;
  revision?: number;
  /** Whether the search is still running. */
  isPartial?: boolean;
}

const readFilters = (query: URLSearchParams): Filters => ({
  name: query.get("name") ?? "",
  state: query.get("state") ?? "",
  node: query.get("node") ?? "",
  label: query.get("label") ?? "",
  projects: query.get("projects") ?? "",
  regions: query.get("regions") ?? "",
});

async function loadRows(
  filters: Filters, region: string, token: string, signal: AbortSignal, show: (part: Rows) => void,
): Promise<Rows> {
  const found: Rows = { rows: [], next: token };
  for (let requests = 0; requests < REQUESTS_MAX; requests += 1) {
    const answer = await get<{ sandboxes?: Sandbox[]; nextPageToken?: string; revision?: number }>(
      "/v1/sandboxes",
      {
        pageSize: PAGE_SIZE,
        pageToken: found.next,
        newestFirst: true,
        namePart: filters.name,
        node: filters.node,
        allProjects: filters.projects === "all",
        states: filters.state && `SANDBOX_STATE_${filters.state}`,
        ...labelQuery(filters.label),
        ...inRegion(region),
      },
      signal,
    );
    found.rows.push(...(answer.sandboxes ?? []));
    found.next = answer.nextPageToken ?? "";
    found.revision ??= answer.revision;
    if (!found.next || found.rows.length >= PAGE_SIZE) break;
    show({ ...found, rows: [...found.rows], isPartial: true });
  }
  return found;
}

function matches(sandbox: Sandbox, filters: Filters): boolean {
  const labels = sandbox.spec?.labels ?? {};
  return (
    (sandbox.name.includes(filters.name) || sandbox.id.startsWith(filters.name)) &&
    (filters.state ? sandbox.state === `SANDBOX_STATE_${filters.state}` : sandbox.state !== "SANDBOX_STATE_DELETED") &&
    (!filters.node || filters.node === sandbox.nodeName || filters.node === sandbox.nodeId) &&
    Object.entries(parsePairs(filters.label)).every(([name, value]) => labels[name] === value)
  );
}

/** Applies changes to a page: known rows stay in their place, and new ones are added in order. */
function merge(page: Rows, changes: Sandbox[], filters: Filters, isFirst: boolean): Rows {
  const rows = new Map(page.rows.map((each) => [each.id, each]));
  const added = new Map<string, Sandbox>();
  const oldest = page.rows.at(-1)?.createTime ?? "";
  for (const sandbox of changes) {
    const isOnPage = isFirst && matches(sandbox, filters) && (!page.next || (sandbox.createTime ?? "") >= oldest);
    if (sandbox.state === "SANDBOX_STATE_DELETED" && filters.state !== "DELETED") {
      rows.delete(sandbox.id);
      added.delete(sandbox.id);
    } else if (rows.has(sandbox.id)) rows.set(sandbox.id, sandbox);
    else if (isOnPage) added.set(sandbox.id, sandbox);
  }
  // The sort is stable, so sandboxes with the same creation time keep their order.
  const time = (sandbox: Sandbox) => Date.parse(sandbox.createTime ?? "") || 0;
  return { ...page, rows: [...[...added.values()].reverse(), ...rows.values()].sort((a, b) => time(b) - time(a)) };
}

export function SandboxesPage({ route }: { route: Route }) {
  return route.path[1] ? <SandboxPage key={route.path[1]} route={route} /> : <List route={route} />;
}

function List({ route }: { route: Route }) {
  useClock(5000);
  const mayChange = useRole("USER");
  const filters = readFilters(route.query);
  if (!useRole("OPERATOR")) filters.projects = "";
  const regions = useRegions();
  const [isCreating, setCreating] = useState(route.query.has("new"));
  const [isDeleting, setDeleting] = useState(false);
  const [byRegion, setByRegion] = useState<Record<string, Sandbox[]>>({});
  const selected = Object.values(byRegion).flat();
  const onSelect = (region: string, sandboxes: Sandbox[]) => setByRegion((old) => ({ ...old, [region]: sandboxes }));
  const cluster = useCluster();
  return (
    <>
      <Heading title="Sandboxes">
        {selected.length > 0 && (
          <button type="button" class="danger" onClick={() => setDeleting(true)}>Delete {count(selected.length)}…</button>
        )}
        {mayChange && <button type="button" class="primary" onClick={() => setCreating(true)}>New sandbox</button>}
      </Heading>
      <FilterBar filters={filters} counts={cluster.data?.sandboxes ?? {}} />
      {filters.regions === "all" && regions.length > 0 ? regions.map((each) => (
        <section key={each.name} aria-label={`Region ${each.name}`}>
          <h2>{each.name}</h2>
          <UnreachableRegion region={each} />
          <Results filters={filters} section={each} onSelect={onSelect} />
        </section>
      )) : <Results filters={filters} onSelect={onSelect} />}
      {isDeleting && <DeleteSelected sandboxes={selected} onClose={() => setDeleting(false)} />}
      {isCreating && mayChange && <CreateSandbox onClose={() => setCreating(false)} />}
    </>
  );
}

interface ResultsProps {
  filters: Filters;
  /** The region, if the page shows several. */
  section?: Region;
  onSelect: (region: string, sandboxes: Sandbox[]) => void;
}

/** The sandboxes of one region. Each region has its own requests and pages, so a slow region delays no other. */
function Results({ filters, section, onSelect }: ResultsProps) {
  const mayChange = useRole("USER");
  const region = section ? addressName(section) : chosenRegion();
  const isUnreachable = Boolean(section?.problem);
  const key = JSON.stringify(filters);
  const [tokens, setTokens] = useState<string[]>([]);
  const [selectedIds, selectIds] = useState<string[]>([]);
  useEffect(() => setTokens([]), [key]);
  const token = tokens.at(-1) ?? "";
  // A browser has only six connections to the gateway. Requests to unreachable regions must not occupy them.
  const loaded = useData<Rows | undefined>(
    async (signal, show) => (isUnreachable ? undefined : loadRows(filters, region, token, signal, show)),
    key + token + isUnreachable,
  );
  const [page, setPage] = useState<Rows>();
  // The old rows stay until the new ones arrive, so that the page does not flicker while the user types.
  useEffect(() => {
    if (loaded.data || loaded.error) setPage(loaded.data);
  }, [loaded.data, loaded.error]);
  const allProjects = filters.projects === "all";
  const interruption = useChanges(
    loaded.data?.isPartial ? undefined : loaded.data?.revision, { allProjects, ...inRegion(region) },
    (changes) => setPage((old) => old && merge(old, changes, filters, !tokens.length)),
    loaded.reload,
  );
  const rowCount = page?.rows.length ?? 0;
  // Reload if the watch has added too many rows, or has removed all rows.
  const isOutdated = rowCount > ROWS_MAX || (!rowCount && Boolean(page?.next && loaded.data?.rows.length));
  useEffect(() => {
    if (isOutdated) loaded.reload();
  }, [isOutdated]);
  // The buttons are below the list, and the next page begins at its top.
  const goToPage = (next: string[]) => {
    setTokens(next);
    if (section) document.querySelector(`section[aria-label="Region ${section.name}"]`)?.scrollIntoView();
    else scrollTo(0, 0);
  };
  const rows = page?.rows.filter((sandbox) => !isUnreachable || matches(sandbox, filters)) ?? [];
  const selected = isUnreachable ? [] : rows.filter((sandbox) => selectedIds.includes(sandbox.id) && isSelectable(sandbox, allProjects));
  useLayoutEffect(() => {
    onSelect(region, selected);
    return () => onSelect(region, []);
  }, [selected.map((sandbox) => sandbox.id).join()]);
  const isFiltered = Object.values(filters).some(Boolean);
  const cluster = useCluster();
  const problem = loaded.error ?? interruption ?? (section ? undefined : cluster.error);
  const isEmpty = page && !rows.length && !page.isPartial && !isUnreachable;
  return (
    <>
      {problem && <Problem error={problem} retry={loaded.reload} />}
      {!page && !loaded.error && !isUnreachable && <Loading />}
      {page?.isPartial && <p class="quiet" role="status">Searching…</p>}
      {isEmpty && section && <p class="quiet">{page.next ? "There are more sandboxes to search." : "No sandbox matches."}</p>}
      {isEmpty && !section && (isFiltered || tokens.length ? (
        <Empty title="No sandbox matches">
          <p>{page.next ? "There are more sandboxes to search." : <a href={link("sandboxes")}>Show all sandboxes</a>}</p>
        </Empty>
      ) : (
        <Empty title="There are no sandboxes yet" line={`prismctl create ${fullName({ name: "web" })}`}>
          <p>
            {mayChange
              ? "A sandbox is a small machine for code that you would not run on your own."
              : "Your token can see sandboxes. To create some, ask an admin for one with the role user."}
          </p>
        </Empty>
      ))}
      {rows.length > 0 && (
        <Table
          rows={rows} mayChange={mayChange && !isUnreachable} allProjects={allProjects} region={region}
          selected={selected} onSelect={(sandboxes) => selectIds(sandboxes.map((each) => each.id))}
        />
      )}
      {page && !page.isPartial && !isUnreachable && (tokens.length > 0 || page.next) && (
        <nav class="pager" aria-label={section ? `Pages of ${section.name}` : "Pages of the list"}>
          <button type="button" disabled={!tokens.length} onClick={() => goToPage(tokens.slice(0, -1))}>Newer</button>
          <span class="quiet">Page {count(tokens.length + 1)}</span>
          <button type="button" disabled={!page.next} onClick={() => goToPage([...tokens, page.next])}>Older</button>
        </nav>
      )}
    </>
  );
}

function DeleteSelected({ sandboxes, onClose }: { sandboxes: Sandbox[]; onClose: () => void }) {
  // Keep the initial selection, because sandboxes can leave the list while the dialog is open.
  const [all] = useState(sandboxes);
  return (
    <Dialog
      title={`Delete ${plural(all.length, "sandbox")}?`} action="Delete" isDangerous onClose={onClose}
      onSubmit={async () => {
        const { results } = await post<{ results: { code?: number; message?: string }[] }>(
          "/v1/sandboxes:batchDelete", { requests: all.map((each) => ({ sandbox: each.id })) },
        );
        const failed = results.find((each) => each.code);
        if (failed) throw new Error(failed.message);
      }}
    >
      <p>{all.slice(0, NAMED_MAX).map((each) => each.name).join(", ")}{all.length > NAMED_MAX && " and others"}</p>
      <p>Their programs end, and their files are removed.</p>
    </Dialog>
  );
}

function FilterBar({ filters, counts }: { filters: Filters; counts: Record<string, number> }) {
  const isOperator = useRole("OPERATOR");
  const hasProjects = useData(
    (signal) => get<{ projects?: object[] }>("/v1/projects", { pageSize: 2 }, signal), "projects",
  ).data?.projects?.length === 2;
  const hasRegions = useRegions().length > 1;
  const nodes = useData((signal) => getAll<{ nodes?: Node[] }>("/v1/nodes", "nodes", signal), "nodes");
  const apply = (name: keyof Filters, value: string) => {
    const pairs = Object.entries({ ...filters, [name]: value }).filter(([, each]) => each);
    // The list of all regions must not depend on the chosen region.
    const region = name === "regions" ? "" : chosenRegion();
    replaceRoute(link("sandboxes", { ...Object.fromEntries(pairs), region }));
  };
  // The cluster counts the sandboxes of all projects together. Only operators can see if there are several projects.
  const areCounted = isOperator && !filters.regions && (!hasProjects || filters.projects === "all");
  return (
    <search class="filters">
      <TextFilter label="Search by name" value={filters.name} onChange={(text) => apply("name", text)} />
      <select aria-label="State" value={filters.state} onChange={(event) => apply("state", event.currentTarget.value)}>
        <option value="">All states</option>
        {STATES.map((state) => (
          <option key={state} value={state}>
            {enumLabel(state, "")}{areCounted && counts[state] ? ` (${count(counts[state])})` : ""}
          </option>
        ))}
      </select>
      <select aria-label="Node" value={filters.node} onChange={(event) => apply("node", event.currentTarget.value)}>
        <option value="">All nodes</option>
        {(nodes.data?.nodes ?? (filters.node ? [{ id: filters.node, name: filters.node }] : [])).map((node) => (
          <option key={node.id} value={node.name}>{node.name}</option>
        ))}
      </select>
      <TextFilter label="Label" example="team=web" value={filters.label} onChange={(text) => isSelector(text) && apply("label", text)} />
      {isOperator && hasProjects && (
        <label class="check">
          <input
            type="checkbox" checked={filters.projects === "all"}
            onChange={(event) => apply("projects", event.currentTarget.checked ? "all" : "")}
          />
          All projects
        </label>
      )}
      {hasRegions && (
        <label class="check">
          <input
            type="checkbox" checked={filters.regions === "all"}
            onChange={(event) => apply("regions", event.currentTarget.checked ? "all" : "")}
          />
          All regions
        </label>
      )}
    </search>
  );
}

/** Whether a sandbox can be deleted from this list. Sandboxes of other projects cannot. */
const isSelectable = (sandbox: Sandbox, allProjects: boolean): boolean =>
  !(allProjects && otherProject(sandbox)) && !["SANDBOX_STATE_DELETING", "SANDBOX_STATE_DELETED"].includes(sandbox.state);

interface TableProps {
  rows: Sandbox[];
  mayChange: boolean;
  allProjects: boolean;
  region: string;
  selected: Sandbox[];
  onSelect: (sandboxes: Sandbox[]) => void;
}

function Table({ rows, mayChange, allProjects, region, selected, onSelect }: TableProps) {
  const selectable = rows.filter((sandbox) => isSelectable(sandbox, allProjects));
  const other = (sandbox: Sandbox) => (allProjects ? otherProject(sandbox) : "");
  return (
    <table class="list">
      <thead>
        <tr>
          <th>
            {mayChange && (
              <input
                type="checkbox" aria-label="Select all" disabled={!selectable.length}
                checked={selected.length > 0 && selected.length === selectable.length}
                onChange={(event) => onSelect(event.currentTarget.checked ? selectable : [])}
              />
            )}
            Name
          </th>
          <th>State</th><th class="wide">Image</th><th class="wide">Node</th><th class="wide">Created</th><th><span class="hidden">Actions</span></th>
        </tr>
      </thead>
      <tbody>
        {rows.map((sandbox) => (
          <tr key={sandbox.id}>
            <td>
              {mayChange && (
                <input
                  type="checkbox" aria-label={`Select ${sandbox.name}`} disabled={!isSelectable(sandbox, allProjects)}
                  checked={selected.includes(sandbox)}
                  onChange={(event) => onSelect(event.currentTarget.checked
                    ? [...selected, sandbox] : selected.filter((each) => each !== sandbox))}
                />
              )}
              <a href={link(`sandboxes/${sandbox.id}`, { region }, other(sandbox) || undefined)}>{sandbox.name}</a>
              {other(sandbox) && <span class="label">in {other(sandbox)}</span>}
              <span class="labels">
                {userLabels(sandbox.spec?.labels).slice(0, 3).map(([name, value]) => (
                  <span class="label" key={name}>{name}={value}</span>
                ))}
              </span>
            </td>
            <td>
              <State of={sandbox.state} />
              {(sandbox.reason || sandbox.message) && (
                <small class="reason" title={sandbox.message}>{sentence(sandbox.message || enumLabel(sandbox.reason, ""))}</small>
              )}
            </td>
            <td class="wide mono">{shortImage(sandbox.spec?.image || "host")}</td>
            <td class="wide whole">{sandbox.nodeName || "–"}</td>
            <td class="time wide" title={dateTime(sandbox.createTime)}>{ago(sandbox.createTime)}</td>
            <td class="end">{mayChange && !other(sandbox) && <SandboxActions sandbox={{ ...sandbox, region }} isShort />}</td>
          </tr>
        ))}
      </tbody>
    </table>
  );
}
