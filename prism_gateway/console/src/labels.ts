// Labels of sandboxes. Prism also stores some settings in labels, which the console shows separately.
import type { Query } from "./api";
import { parsePairs } from "./format";
import type { Labels } from "./types";

const PUBLIC = "public.prism/";

/** Returns the labels that users have set, without Prism's own. */
export const userLabels = (labels: Labels = {}): [string, string][] =>
  Object.entries(labels).filter(([name]) => !/^(.+\.)?prism\//.test(name));

/** The labels that name a run, the preferred one last. */
export const RUN_KEYS = ["harbor-job", "run"];

/** Returns the labels that name the run of an episode, or else its first two. */
export function runLabels(labels?: Labels): [string, string][] {
  const all = userLabels(labels).sort();
  const ofRun = all.filter(([name]) => RUN_KEYS.includes(name));
  return ofRun.length ? ofRun : all.slice(0, 2);
}

/** Returns whether each entry is complete enough ("KEY=") to use as a selector. An empty text selects all. */
export const isSelector = (text: string): boolean => text.split(",").every((each) => /^\s*([^=\s]+=|$)/.test(each));

/** "KEY=VALUE, …" → the parameters that select by these labels. Throws an Error that names the invalid entry. */
export const labelQuery = (text: string): Query =>
  Object.fromEntries(Object.entries(parsePairs(text)).map(([name, value]) => [`labelSelector.${name}`, value]));

/** Returns the label that lets everybody reach a port. */
export const publicLabel = (port: number): string => `${PUBLIC}${port}`;

/** Returns the labels for a copy of a sandbox, without those that make ports public. */
export const copiedLabels = (labels: Labels = {}): Labels =>
  Object.fromEntries(Object.entries(labels).filter(([name]) => !name.startsWith(PUBLIC)));

export const publicPorts = (labels: Labels = {}): number[] =>
  Object.keys(labels)
    .filter((name) => name.startsWith(PUBLIC) && labels[name] === "true")
    .map((name) => Number(name.slice(PUBLIC.length)));

/** "8000, 8080" → the labels that make these ports public. Throws an Error for an invalid port. */
export function parsePublicPorts(text: string): Labels {
  const labels: Labels = {};
  for (const each of text.split(/[\s,]+/).filter(Boolean)) {
    const port = Number(each);
    if (!Number.isInteger(port) || port < 1 || port > 65535) throw new Error(`${each}: write ports from 1 to 65535`);
    labels[publicLabel(port)] = "true";
  }
  return labels;
}
