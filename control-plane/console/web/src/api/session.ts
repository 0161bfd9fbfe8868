// Sign-in and sign-out, with a code from `kontiki console` or OpenID Connect with PKCE.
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

/**
 * Exchanges a code for a session. Asks for confirmation before switching users, because an attacker can send
 * a link with their own code.
 */
export async function redeem(body: { code: string; verifier?: string }) {
  const old = token.peek()
    ? await readSession().catch((error) => (hasCode(error, 401) ? undefined : Promise.reject(error)))
    : undefined;
  const started = await json<Session & { token: string }>(SESSION, { body, isAnonymous: true });
  const isOther = old && old.user !== started.user;
  if (isOther && !confirm(`You are signed in as ${old.user}. Continue as ${started.user} instead?`)) return;
  token.value = started.token;
}

export async function signOut() {
  await request(SESSION, { method: "DELETE" });
  token.value = "";
}

/** Redirects to the OpenID provider, which redirects back to /callback. */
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

/** Removes the sign-in code from the URL, if there is one, and redeems it. */
export async function redeemUrlCode() {
  const { pathname, search, hash } = location;
  const code = new URLSearchParams(hash.slice(1)).get("code");
  if (code) {
    go(pathname + search, { replace: true });
    return redeem({ code });
  }
  if (pathname !== "/callback") return;
  const callback = new URLSearchParams(search);
  const started = JSON.parse(sessionStorage.getItem("sign-in") ?? "null");
  sessionStorage.removeItem("sign-in");
  go(location.origin + (started?.view ?? "/"), { replace: true });
  if (!started || started.state !== callback.get("state"))
    throw new Error("This sign-in was not started in this tab.");
  if (callback.has("error"))
    throw new Error(
      `The provider rejected the sign-in: ${callback.get("error_description") ?? callback.get("error")}`,
    );
  return redeem({ code: callback.get("code") ?? "", verifier: started.verifier });
}

const secret = () => base64url(crypto.getRandomValues(new Uint8Array(32)));

const base64url = (bytes: Uint8Array) =>
  btoa(String.fromCharCode(...bytes))
    .replaceAll("+", "-")
    .replaceAll("/", "_")
    .replaceAll("=", "");
