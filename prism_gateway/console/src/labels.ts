// Labels of sandboxes. Prism keeps some facts in labels too, which people see in another form.
import type { Query } from "./api";
import { parsePairs } from "./format";
import type { Labels } from "./types";

const PUBLIC = "public.prism/";

/** Returns the labels that people have given. */
export const ownLabels = (labels: Labels = {}): [string, string][] =>
  Object.entries(labels).filter(([name]) => !/^(.+\.)?prism\//.test(name));

/** Returns whether somebody has typed enough of "KEY=VALUE" to search for it. An empty text selects all. */
export const isSelector = (text: string): boolean => !text || /^[^=\s]+=/.test(text);

/** "KEY=VALUE, …" → the parameters that select by these labels. Throws an Error that names a wrong part. */
export const labelQuery = (text: string): Query =>
  Object.fromEntries(Object.entries(parsePairs(text)).map(([name, value]) => [`labelSelector.${name}`, value]));

/** Returns the label that lets everybody reach a port. */
export const publicLabel = (port: number): string => `${PUBLIC}${port}`;

/** Returns the labels of a copy, whose ports are not public. */
export const copiedLabels = (labels: Labels = {}): Labels =>
  Object.fromEntries(Object.entries(labels).filter(([name]) => !name.startsWith(PUBLIC)));

export const publicPorts = (labels: Labels = {}): number[] =>
  Object.keys(labels).filter((name) => name.startsWith(PUBLIC)).map((name) => Number(name.slice(PUBLIC.length)));

/** "8000, 8080" → the labels that make these ports public. Throws an Error if one is no port. */
export function parsePublicPorts(text: string): Labels {
  const labels: Labels = {};
  for (const each of text.split(/[\s,]+/).filter(Boolean)) {
    const port = Number(each);
    if (!Number.isInteger(port) || port < 1 || port > 65535) throw new Error(`${each}: write ports from 1 to 65535`);
    labels[publicLabel(port)] = "true";
  }
  return labels;
}
