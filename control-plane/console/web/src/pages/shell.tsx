// A container terminal over the `exec` WebSocket.
import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import "@xterm/xterm/css/xterm.css";
import { useEffect, useRef, useState } from "preact/hooks";
import { socket } from "../api/client";
import { objectPath } from "../api/kinds";
import { useLoad } from "../api/load";
import { canI } from "../api/rights";
import { selectedTime, param, setParams } from "../location";
import { Await, Empty } from "../ui/states";
import type { TabProps } from ".";
import "./shell.css";

/** Channel IDs, sent as the first byte of each message. */
const Channel = { stdin: 0, stdout: 1, stderr: 2, status: 3, resize: 4 };
const COMMAND = ["sh", "-c", "export TERM=xterm-256color; command -v bash >/dev/null && exec bash; exec sh"];

export function ShellTab({ target, object }: TabProps) {
  // The user must start each session, so that opening a link never runs a command in a container.
  const [session, setSession] = useState(0);
  const permission = {
    verb: "create",
    resource: "pods",
    subresource: "exec",
    namespace: target.namespace,
    name: target.name,
  };
  const allowed = useLoad((signal) => canI(permission, signal), [permission]);
  const statuses = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"].flatMap(
    (list) => object?.status?.[list] ?? [],
  );
  const running: string[] = statuses.filter((status) => status.state?.running).map((status) => status.name);
  const container = running.find((name) => name === param("container")) ?? running[0];
  if (selectedTime.value) return <Empty icon="clock" title="The shell is available only in the live view" />;
  if (!allowed.value)
    return (
      <Await of={allowed}>
        {() => <Empty icon="lock" title="You do not have permission to open a shell in this pod" />}
      </Await>
    );
  if (!container) return <Empty title="This pod has no running containers" />;
  const query = new URLSearchParams({ container, stdin: "true", stdout: "true", tty: "true" });
  COMMAND.forEach((word) => query.append("command", word));
  return (
    <>
      <div class="row">
        <select
          aria-label="Container"
          value={container}
          onChange={(event) => (setSession(0), setParams({ container: event.currentTarget.value }))}
        >
          {running.map((name) => (
            <option>{name}</option>
          ))}
        </select>
        <button class={session ? undefined : "primary"} onClick={() => setSession(session + 1)}>
          {session ? "Open a new shell" : "Open a shell"}
        </button>
        {session > 0 && (
          <span class="muted">
            <kbd>Shift</kbd> <kbd>Tab</kbd> leaves the terminal.
          </span>
        )}
      </div>
      {session > 0 && <Session key={session} path={`${objectPath(target)}/exec?${query}`} />}
    </>
  );
}

function Session({ path }: { path: string }) {
  const box = useRef<HTMLDivElement>(null);
  const [end, setEnd] = useState("");
  useEffect(() => {
    const element = box.current!;
    const { fontFamily, color: foreground, backgroundColor: background } = getComputedStyle(element);
    const terminal = new Terminal({
      fontFamily,
      fontSize: 13,
      theme: { foreground, background },
    });
    const fit = new FitAddon();
    terminal.loadAddon(fit);
    terminal.open(element);
    terminal.attachCustomKeyEventHandler((event) => !(event.key === "Tab" && event.shiftKey));
    const connection = socket(path, ["v5.channel.k8s.io"]);
    const send = (channel: number, text: string) =>
      connection.readyState === WebSocket.OPEN &&
      connection.send(new TextEncoder().encode(String.fromCharCode(channel) + text));
    const sendSize = () =>
      send(Channel.resize, JSON.stringify({ Width: terminal.cols, Height: terminal.rows }));
    let outcome = "The connection was refused or lost.";
    connection.onopen = () => (sendSize(), terminal.focus());
    connection.onclose = () => setEnd(outcome);
    connection.onmessage = ({ data }) => {
      const [channel, payload] = [new Uint8Array(data)[0], new Uint8Array(data).subarray(1)];
      if (channel === Channel.stdout || channel === Channel.stderr) terminal.write(payload);
      if (channel === Channel.status && payload.length)
        outcome = JSON.parse(new TextDecoder().decode(payload)).message ?? "The shell has exited.";
    };
    terminal.onData((text) => send(Channel.stdin, text));
    terminal.onResize(sendSize);
    const observer = new ResizeObserver(() => fit.fit());
    observer.observe(element);
    return () => {
      observer.disconnect();
      connection.onclose = connection.onmessage = null;
      connection.close();
      terminal.dispose();
    };
  }, []);
  return (
    <>
      {end && (
        <p class="notice" role="status">
          {end}
        </p>
      )}
      <div class="shell">
        <div ref={box} />
      </div>
    </>
  );
}
