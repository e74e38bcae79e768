// The list of regions, their reachability, and the choice of the region that the pages show.
import { type ComponentChildren, createContext } from "preact";
import { useContext } from "preact/hooks";
import { chosenRegion, get, inRegion, link } from "./api";
import { ago, count, dateTime, plural } from "./format";
import { readRoute, useClock, useData, usePolling } from "./state";
import type { Region } from "./types";

const RELOAD_MS = 2000;

const RegionsContext = createContext<Region[]>([]);

/** Polls the gateway's own region for the list of regions, and provides it to the child components. */
export function RegionsWatch({ children }: { children: ComponentChildren }) {
  const { data, error, reload } = useData(
    (signal) => get<{ regions?: Region[] }>("/v1/regions", inRegion("here"), signal), "regions",
  );
  const regions = data?.regions ?? [];
  // Most clusters are not part of a federation, and need no polling.
  usePolling({ data, error, reload }, regions.length ? RELOAD_MS : undefined);
  return <RegionsContext.Provider value={regions}>{children}</RegionsContext.Provider>;
}

/** Returns all regions; an empty list if the cluster is not part of a federation. */
export const useRegions = (): Region[] => useContext(RegionsContext);

/** Returns the name of a region in URLs. It is empty for the gateway's own region. */
export const addressName = (region: Region): string => (region.isHere ? "" : region.name);

/** Returns the region that the page shows. */
export const useShownRegion = (): Region | undefined =>
  useRegions().find((each) => (chosenRegion() ? each.name === chosenRegion() : each.isHere));

/** Lets the user choose the region of all pages. */
export function RegionChoice() {
  const regions = useRegions();
  const shown = useShownRegion();
  if (regions.length < 2 && !chosenRegion()) return null;
  return (
    <label class="project">
      <span>Region</span>
      <select
        aria-label="Region" value={shown ? addressName(shown) : chosenRegion()}
        onChange={(event) => (location.hash = link(readRoute().path[0], { region: event.currentTarget.value }))}
      >
        {!shown && <option>{chosenRegion()}</option>}
        {regions.map((each) => <option key={each.name} value={addressName(each)}>{each.name}</option>)}
      </select>
    </label>
  );
}

/** Shows since when a region has been unreachable, and its last known size. Shows nothing for a healthy region. */
export function UnreachableRegion({ region }: { region?: Region }) {
  useClock();
  if (!region?.problem) return null;
  const { name, lastContactTime: time } = region;
  return (
    <div class="problem" role="status">
      <p title={region.problem}>
        {time
          ? `The region ${name} has not answered since ${dateTime(time)} (${ago(time)}). At that time it had `
            + `${plural(region.sandboxes, "sandbox")} on ${plural(region.nodes, "node")}.`
          : `The region ${name} does not answer, and its last state is not known.`}
      </p>
      <p class="quiet">This page updates when the region is back. Until then, it shows the last known state.</p>
    </div>
  );
}

function describe({ isHere, problem, lastContactTime, roundTrip }: Region): [string, string] {
  if (isHere) return ["good", "Here"];
  if (problem) return ["bad", lastContactTime ? `Last heard ${ago(lastContactTime)}` : "Does not answer"];
  return roundTrip ? ["good", `Answers in ${count(Math.ceil(parseFloat(roundTrip) * 1000))} ms`] : ["busy", "Connecting"];
}

/** The table of the regions. Shows nothing if the cluster is not part of a federation. */
export function Regions() {
  useClock();
  const regions = useRegions();
  if (!regions.length) return null;
  return (
    <section>
      <h2>Regions</h2>
      <table>
        <thead><tr><th>Name</th><th>State</th><th>Nodes</th><th>Sandboxes</th></tr></thead>
        <tbody>
          {regions.map((each) => {
            const [tone, text] = describe(each);
            const region = addressName(each);
            return (
              <tr key={each.name}>
                <td><a href={link("", { region })}>{each.name}</a></td>
                <td><span class={`state ${tone}`} title={each.problem}>{text}</span></td>
                <td>{count(each.nodes)}</td>
                <td>
                  <a href={link("sandboxes", { region })} aria-label={`Sandboxes in ${each.name}`}>
                    {count(each.sandboxes)}
                  </a>
                </td>
              </tr>
            );
          })}
        </tbody>
      </table>
    </section>
  );
}
