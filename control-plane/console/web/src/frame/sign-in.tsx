import { signal } from "@preact/signals";
import { messageOf, token } from "../api/client";
import { useLoad } from "../api/load";
import { readProvider, redeem, redeemUrlCode, visitProvider } from "../api/session";
import { signInCommand } from "../clusters/set";
import { intendedCluster } from "../clusters/switcher";
import { Logo } from "../ui/icon";
import { toast } from "../ui/toast";

/** Whether a sign-in code from the URL is being redeemed. */
export const isSigningIn = signal(false);
const refusal = signal("");

export async function signInFromUrl() {
  isSigningIn.value = true;
  await attempt(redeemUrlCode());
  isSigningIn.value = false;
}

async function attempt(signingIn: Promise<void>) {
  refusal.value = "";
  try {
    await signingIn;
  } catch (error) {
    if (token.value) toast(messageOf(error), "bad");
    else refusal.value = messageOf(error);
  }
}

export function SignIn() {
  const { value: provider, error } = useLoad(readProvider, []);
  const problem = refusal.value || (error ? messageOf(error) : "");
  const cluster = intendedCluster();
  function submit(event: Event) {
    event.preventDefault();
    const pasted = String(new FormData(event.target as HTMLFormElement).get("code"));
    void attempt(redeem({ code: pasted.trim().replace(/^.*#code=/, "") }));
  }
  return (
    <main class="sign-in">
      <form class="stack" onSubmit={submit}>
        <Logo />
        <h1>Sign in to {cluster ? `cluster ${cluster}` : "Kontiki"}</h1>
        {problem && (
          <p class="notice bad" role="alert">
            {problem}
          </p>
        )}
        {provider && (
          <button type="button" class="primary" onClick={() => attempt(visitProvider(provider))}>
            Sign in with OpenID Connect
          </button>
        )}
        <p class="muted">
          {provider ? "Or run" : "Run"} this command where you use kubectl to open the console with the same
          permissions.
        </p>
        <pre class="notice">{cluster ? signInCommand(cluster, location.host) : "kontiki console"}</pre>
        <label for="code" class="muted">
          If you ran it on another machine, paste the one-time link or code here.
        </label>
        <div class="row">
          <input id="code" name="code" class="grow" autocomplete="off" spellcheck={false} required />
          <button class={provider ? undefined : "primary"}>Sign in</button>
        </div>
      </form>
    </main>
  );
}
