// The state of a list of episodes, which is all in the URL, and the controls that change it.
import { useLayoutEffect, useRef } from "preact/hooks";
import { link, type Query } from "../api";
import { labelQuery } from "../labels";
import type { Route } from "../state";

const PARAMETERS = ["label", "filter", "changed", "search", "paths", "score", "tab", "order", "page", "group", "groupOrder", "runs", "columns", "all"] as const;

export type View = Record<(typeof PARAMETERS)[number], string>;

export const readView = ({ query }: Route): View =>
  Object.fromEntries(PARAMETERS.map((name) => [name, query.get(name) ?? ""])) as View;

/** Returns the URL of a changed view. A page token is valid only for its own query, so the list starts again. */
export const viewLink = (view: View, change: Partial<View>): string =>
  link("histories", Object.fromEntries(Object.entries({ ...view, page: "", ...change }).filter(([, value]) => value)));

export function changeView(view: View, change: Partial<View>): void {
  location.hash = viewLink(view, change);
}

/** Returns the URL of the episodes of a view that also meet these conditions. */
export function narrowLink(view: View, ...conditions: string[]): string {
  const before = conditionsOf(view.filter);
  return viewLink(view, { tab: "", filter: [...before, ...conditions.filter((each) => !before.includes(each))].join(" AND ") });
}

export const HAS_FAULT = "cluster_fault:*";
export const IS_REPEAT = "metadata.attempt > 1";
export const IS_DISTURBED = `(${HAS_FAULT} OR recoveries > 0 OR ${IS_REPEAT})`;
/** Leaves out earlier attempts, services and verifiers, so that a trial is one row. */
const IS_TRIAL = "NOT metadata.repeated_as:* AND NOT metadata.part_of:*";

/** Returns conditions that can be joined with AND. */
const conditionsOf = (filter: string): string[] => (/\bOR\b/i.test(filter) ? [`(${filter})`] : filter.split(" AND ").filter(Boolean));

export const equals = (field: string, text: string): string => `${field} = ${JSON.stringify(text)}`;

/** Returns the API's parameters that select the episodes of a view. Throws an Error for an invalid label. */
export const selectionOf = ({ label, filter, changed, all }: View): Query => ({
  ...labelQuery(label),
  filter: all ? filter : [...conditionsOf(filter), IS_TRIAL].join(" AND "),
  changed: /^[^/*]/.test(changed) ? `*/${changed}` : changed,
});

const FIELDS = [
  ["label", "Labels", "run=7"],
  ["filter", "Filter", "scores.reward < 1 AND cpu_s > 60"],
  ["changed", "Changed path", "/repo/tests/*"],
  ["search", "Search the steps", "Traceback"],
] as const;

/** The search form. It does not search during typing: half a filter is invalid, and each query can read millions of rows. */
export function Filters({ view, reload }: { view: View; reload: () => void }) {
  const form = useRef<HTMLFormElement>(null);
  useLayoutEffect(() => form.current?.reset(), FIELDS.map(([name]) => view[name]));
  const submit = (event: SubmitEvent) => {
    event.preventDefault();
    const typed = Object.fromEntries([...new FormData(form.current!)].map(([name, text]) => [name, String(text).trim()]));
    if (FIELDS.every(([name]) => typed[name] === view[name])) reload();
    else changeView(view, { ...typed, ...(typed.search && { tab: "" }) });
  };
  return (
    <form ref={form} class="selection" role="search" onSubmit={submit}>
      {FIELDS.map(([name, title, example]) => (
        <label key={name} class={`by-${name}`}>
          <small>{title}</small>
          <input name={name} defaultValue={view[name]} placeholder={`e.g. ${example}`} spellcheck={false} autocapitalize="off" />
        </label>
      ))}
      <div class="actions">
        <button type="submit">Search</button>
        {(view.filter || view.changed || view.search) && <a href={viewLink(view, { filter: "", changed: "", search: "", paths: "" })}>Clear</a>}
      </div>
    </form>
  );
}

/** Returns a function that makes the header of a sortable column. The first click sorts numbers (class "end") descending. */
export function sortableHeaders(order: string, onSort: (order: string) => void) {
  return (title: string, field: string, style = "") => {
    const direction = order === field ? "ascending" : order === `${field} desc` ? "descending" : undefined;
    const isNextDescending = direction ? direction === "ascending" : style.includes("end");
    return (
      <th class={style} aria-sort={direction}>
        <button type="button" class="sort" onClick={() => onSort(isNextDescending ? `${field} desc` : field)}>{title}</button>
      </th>
    );
  };
}

export function Choice(props: { label: string; value?: string; options?: string[]; onChange: (value: string) => void }) {
  const { value = "", options = [] } = props;
  return (
    <label class="choose">
      {props.label}
      <select aria-label={props.label} value={value} onChange={(event) => props.onChange(event.currentTarget.value)}>
        {[...new Set([...options, value])].map((each) => <option key={each} value={each}>{each || "–"}</option>)}
      </select>
    </label>
  );
}
