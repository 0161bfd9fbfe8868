// Signing in and out: by the code of `kontiki console`, or by OpenID Connect with PKCE.
import { go, withQuery } from "../location";
import { hasCode, json, request, token } from "./client";

const SESSION = "/console/v1/session";

export interface Session {
  user: string;
  groups: string[];
}

export interface Provider {
  authorizationEndpoint: string;
  clientId: string;
  scope: string;
}

export const readSession = (signal?: AbortSignal) => json<Session>(SESSION, { signal });

export const readProvider = async (signal: AbortSignal) =>
  (await json<{ oidc: Provider | null }>("/console/v1/sign-in", { signal })).oidc;

/** Anybody can send a link with a code of their own, so the session of another user is replaced only after a question. */
export async function redeem(body: { code: string; verifier?: string }) {
  const old = token.peek()
    ? await readSession().catch((error) => (hasCode(error, 401) ? undefined : Promise.reject(error)))
    : undefined;
  const begun = await json<Session & { token: string }>(SESSION, { body, isAnonymous: true });
  const isOther = old && old.user !== begun.user;
  if (isOther && !confirm(`You are signed in as ${old.user}. Go on as ${begun.user} instead?`)) return;
  token.value = begun.token;
}

export async function signOut() {
  await request(SESSION, { method: "DELETE" });
  token.value = "";
}

/** Leaves for the provider, which sends the browser back to /callback. */
export async function visitProvider({ authorizationEndpoint, clientId, scope }: Provider) {
  const [state, verifier] = [secret(), secret()];
  sessionStorage.setItem(
    "sign-in",
    JSON.stringify({ state, verifier, view: location.pathname + location.search }),
  );
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(verifier));
  const url = new URL(authorizationEndpoint);
  const query = {
    ...Object.fromEntries(url.searchParams),
    response_type: "code",
    client_id: clientId,
    scope,
    state,
    code_challenge: base64url(new Uint8Array(digest)),
    code_challenge_method: "S256",
    redirect_uri: `${location.origin}/callback`,
  };
  location.assign(withQuery(url.origin + url.pathname, query));
}

/** Redeems a code that the address carries, if any, after taking it out of the address. */
export async function redeemAddress() {
  const { pathname, search, hash } = location;
  const code = new URLSearchParams(hash.slice(1)).get("code");
  if (code) {
    go(pathname + search, { replace: true });
    return redeem({ code });
  }
  if (pathname !== "/callback") return;
  const answer = new URLSearchParams(search);
  const begun = JSON.parse(sessionStorage.getItem("sign-in") ?? "null");
  sessionStorage.removeItem("sign-in");
  go(location.origin + (begun?.view ?? "/"), { replace: true });
  if (!begun || begun.state !== answer.get("state"))
    throw new Error("This sign-in was not begun in this tab.");
  if (answer.has("error"))
    throw new Error(`The provider refused: ${answer.get("error_description") ?? answer.get("error")}`);
  return redeem({ code: answer.get("code") ?? "", verifier: begun.verifier });
}

const secret = () => base64url(crypto.getRandomValues(new Uint8Array(32)));

const base64url = (bytes: Uint8Array) =>
  btoa(String.fromCharCode(...bytes))
    .replaceAll("+", "-")
    .replaceAll("/", "_")
    .replaceAll("=", "");
