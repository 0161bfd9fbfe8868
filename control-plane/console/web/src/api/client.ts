// The console's HTTP client: credentials, timeouts and typed errors.
import { signal } from "@preact/signals";
import { selectedTime, type Query, withQuery } from "../location";
import { parseExact, stringifyExact } from "./json";

/** Timeout for receiving response headers. */
const RESPONSE_MS_MAX = 30_000;
/** Timeout for writes. A restore may be queued for 10 seconds and then run for 40. */
const WRITE_MS_MAX = 60_000;

/** An error response from the server. Code 0 means that the server is unreachable. */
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

/** The session token, which is required in addition to the cookie. Empty when signed out. */
export const token = signal(localStorage.getItem("token") ?? "");
token.subscribe((value) => (value ? localStorage.setItem("token", value) : localStorage.removeItem("token")));
addEventListener("storage", () => (token.value = localStorage.getItem("token") ?? ""));

export interface Options {
  method?: string;
  query?: Query;
  /** A string is sent as it is, and any other value as JSON. */
  body?: unknown;
  headers?: Record<string, string>;
  signal?: AbortSignal;
  /** Omits the session token, so that a 401 response does not sign the user out. */
  isAnonymous?: boolean;
}

/** Resolves when the headers of a successful response arrive. The body may be a stream. */
export async function request(path: string, options: Options = {}): Promise<Response> {
  const late = new AbortController();
  const timer = setTimeout(() => late.abort(), options.method ? WRITE_MS_MAX : RESPONSE_MS_MAX);
  const sent = options.isAnonymous ? "" : token.peek();
  let response: Response;
  try {
    response = await fetch(withQuery(path, options.query ?? {}), {
      method: options.method ?? (options.body === undefined ? "GET" : "POST"),
      body: typeof options.body === "string" ? options.body : stringifyExact(options.body),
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
    throw new ApiError(0, "The server is not responding.");
  } finally {
    clearTimeout(timer);
  }
  connected.value = true;
  if (response.ok) return response;
  if (response.status === 401 && token.peek() === sent) token.value = "";
  const status = await response.json().catch(() => null);
  throw new ApiError(
    response.status,
    status?.message ?? `The server returned status ${response.status}.`,
    status?.reason,
  );
}

export const json = async <T>(path: string, options?: Options): Promise<T> =>
  (await request(path, options)).json();

/** Like `json`, but a large integer is a `bigint`. Use it for objects that may be written back. */
export const exactJson = async <T>(path: string, options?: Options): Promise<T> =>
  parseExact(await (await request(path, options)).text());

/** Returns a Kubernetes API path for a point in time, by default the one selected in the console. */
export const at = (path: string, when = selectedTime.peek()) =>
  when ? `/kontiki/v1/at/${when}${path}` : path;

/** Yields the lines of a streaming response in batches as they arrive. */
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

/** Opens an API WebSocket, such as `exec`. Browsers cannot set its headers, so the token is sent as a subprotocol. */
export function socket(pathAndQuery: string, protocols: string[]): WebSocket {
  const credential = `session.kontiki.io.${token.peek()}`;
  const opened = new WebSocket(location.origin.replace(/^http/, "ws") + pathAndQuery, [
    ...protocols,
    credential,
  ]);
  opened.binaryType = "arraybuffer";
  return opened;
}
