// Client for the table API. The server filters, sorts and paginates, so the browser holds only one page.
import { selectedTime, type Query } from "../location";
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
  /** The number of objects not yet indexed for this search or sort. */
  pending: number;
  /** Objects that were matched by name and label only. */
  skipped: number;
}

export const readTable = ({ group, version, resource }: Kind, query: Query, signal: AbortSignal) =>
  json<TablePage>("/kontiki/v1/table", {
    query: { group, version, resource, at: selectedTime.peek(), ...query },
    signal,
  });
