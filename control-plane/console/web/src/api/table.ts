// One page of a table. The server searches, sorts and cuts, so a tab never holds more than it shows.
import { moment, type Query } from "../location";
import { json } from "./client";
import type { Kind } from "./kinds";

export interface Row {
  namespace?: string;
  name: string;
  uid: string;
  created: string;
  deleting: boolean;
  cells: unknown[];
}

export interface TablePage {
  columns: { name: string; type: string; format: string; priority: number }[];
  rows: Row[];
  total: number;
  matched: number;
  offset: number;
  /** Objects that the server has not yet read for this search or order. */
  pending: number;
  /** Objects that were matched by name and label only. */
  skipped: number;
}

export const readTable = ({ group, version, resource }: Kind, query: Query, signal: AbortSignal) =>
  json<TablePage>("/kontiki/v1/table", {
    query: { group, version, resource, at: moment.peek(), ...query },
    signal,
  });
