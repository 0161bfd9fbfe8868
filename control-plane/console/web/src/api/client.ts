// Every request of the console: its credential, its deadline, and errors as types.
import { signal } from "@preact/signals";
import { moment, type Query, withQuery } from "../location";

/** How long the server may take to begin an answer. */
const ANSWER_MS_MAX = 30_000;
/** A restore may wait 10 seconds for its turn and then work for 40. */
const WRITE_MS_MAX = 60_000;

/** A refusal by the server, or with code 0 a server that cannot be reached. */
export class ApiError extends Error {
  constructor(
    readonly code: number,
    message: string,
    readonly reason = "",
  ) {
    super(message);
  }
}

export const hasCode = (error: unknown, code: number) => error instanceof ApiError && error.code === code;
export const messageOf = (error: unknown) => (error instanceof Error ? error.message : String(error));

/** Whether the last request reached the server. */
export const connected = signal(true);

/** The half of the session that is not in the cookie, or "" when signed out. */
export const token = signal(localStorage.getItem("token") ?? "");
token.subscribe((value) => (value ? localStorage.setItem("token", value) : localStorage.removeItem("token")));
addEventListener("storage", () => (token.value = localStorage.getItem("token") ?? ""));

export interface Options {
  method?: string;
  query?: Query;
  /** Sent as JSON. */
  body?: unknown;
  headers?: Record<string, string>;
  signal?: AbortSignal;
  /** Sent without the session, which a refusal then does not end. */
  isAnonymous?: boolean;
}

/** Resolves once a successful answer begins; its body may be a stream. */
export async function request(path: string, options: Options = {}): Promise<Response> {
  const late = new AbortController();
  const timer = setTimeout(() => late.abort(), options.method ? WRITE_MS_MAX : ANSWER_MS_MAX);
  const sent = options.isAnonymous ? "" : token.peek();
  let response: Response;
  try {
    response = await fetch(withQuery(path, options.query ?? {}), {
      method: options.method ?? (options.body === undefined ? "GET" : "POST"),
      body: JSON.stringify(options.body),
      signal: options.signal ? AbortSignal.any([options.signal, late.signal]) : late.signal,
      headers: {
        Accept: "application/json",
        ...(sent && { "X-Kontiki-Session": sent }),
        ...(options.body !== undefined && { "Content-Type": "application/json" }),
        ...options.headers,
      },
    });
  } catch (error) {
    if (options.signal?.aborted) throw error;
    connected.value = false;
    throw new ApiError(0, "The server does not answer.");
  } finally {
    clearTimeout(timer);
  }
  connected.value = true;
  if (response.ok) return response;
  if (response.status === 401 && token.peek() === sent) token.value = "";
  const status = await response.json().catch(() => null);
  throw new ApiError(
    response.status,
    status?.message ?? `The server answered ${response.status}.`,
    status?.reason,
  );
}

export const json = async <T>(path: string, options?: Options): Promise<T> =>
  (await request(path, options)).json();

/** A path of the Kubernetes API at a moment: by default the one that the console shows. */
export const at = (path: string, when = moment.peek()) => (when ? `/kontiki/v1/at/${when}${path}` : path);

/** The lines of a streamed answer, in the batches in which they arrive. */
export async function* lines(path: string, options?: Options): AsyncGenerator<string[]> {
  const reader = (await request(path, options)).body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  while (reader) {
    const { value, done } = await reader.read();
    if (done) break;
    const batch = (rest + value).split("\n");
    rest = batch.pop() ?? "";
    if (batch.length) yield batch;
  }
  if (rest) yield [rest];
}

/** A WebSocket of the API, such as `exec`. Browsers set no headers on it, so the credential is a subprotocol. */
export function socket(pathAndQuery: string, protocols: string[]): WebSocket {
  const credential = `session.kontiki.io.${token.peek()}`;
  const opened = new WebSocket(location.origin.replace(/^http/, "ws") + pathAndQuery, [
    ...protocols,
    credential,
  ]);
  opened.binaryType = "arraybuffer";
  return opened;
}
