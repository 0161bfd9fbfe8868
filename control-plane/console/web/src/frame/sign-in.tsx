import { signal } from "@preact/signals";
import { messageOf, token } from "../api/client";
import { useLoad } from "../api/load";
import { readProvider, redeem, redeemAddress, visitProvider } from "../api/session";
import { signInCommand } from "../clusters/set";
import { meantCluster } from "../clusters/switcher";
import { Logo } from "../ui/icon";
import { toast } from "../ui/toast";

/** Whether a code from the address is being redeemed. */
export const isArriving = signal(false);
const refusal = signal("");

export async function arrive() {
  isArriving.value = true;
  await attempt(redeemAddress());
  isArriving.value = false;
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
  const cluster = meantCluster();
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
          {provider ? "Or run" : "Run"} this where you use kubectl. It opens the console with the same rights.
        </p>
        <pre class="notice">{cluster ? signInCommand(cluster, location.host) : "kontiki console"}</pre>
        <label for="code" class="muted">
          On another machine, paste its link or code. It works once.
        </label>
        <div class="row">
          <input id="code" name="code" class="grow" autocomplete="off" spellcheck={false} required />
          <button class={provider ? undefined : "primary"}>Sign in</button>
        </div>
      </form>
    </main>
  );
}
