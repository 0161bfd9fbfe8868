// Terminals over the `exec` WebSocket. They outlive the view that shows them.
import { type Signal, signal } from "@preact/signals";
import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import { socket, token } from "../api/client";

/** Channel IDs, sent as the first byte of each message. */
const Channel = { stdin: 0, stdout: 1, stderr: 2, status: 3, resize: 4 };
/** Maximum shells per browser tab. Another one closes the oldest that has exited, or else the oldest. */
const SHELLS_MAX = 8;

export interface Shell {
  /** The pod's UID, because a pod with the same name is another pod. */
  uid: string;
  container: string;
  terminal: Terminal;
  fit: FitAddon;
  connection: WebSocket;
  /** Why the shell has ended, or "" while it runs. */
  end: Signal<string>;
}

/** Oldest first. They are closed when the session changes. */
export const shells = signal<Shell[]>([]);
token.subscribe(() => shells.peek().forEach(closeShell));

export function openShell(uid: string, container: string, path: string) {
  const open = shells.peek();
  if (open.length >= SHELLS_MAX) closeShell(open.find((shell) => shell.end.peek()) ?? open[0]!);
  const terminal = new Terminal({ fontSize: 13 });
  const fit = new FitAddon();
  const end = signal("");
  terminal.loadAddon(fit);
  terminal.attachCustomKeyEventHandler((event) => !(event.key === "Tab" && event.shiftKey));
  const connection = socket(path, ["v5.channel.k8s.io"]);
  const send = (channel: number, text: string) =>
    connection.readyState === WebSocket.OPEN &&
    connection.send(new TextEncoder().encode(String.fromCharCode(channel) + text));
  const sendSize = () =>
    send(Channel.resize, JSON.stringify({ Width: terminal.cols, Height: terminal.rows }));
  let outcome = "The connection was refused or lost.";
  connection.onopen = () => (sendSize(), terminal.focus());
  connection.onclose = () => (end.value = outcome);
  connection.onmessage = ({ data }) => {
    const [channel, payload] = [new Uint8Array(data)[0], new Uint8Array(data).subarray(1)];
    if (channel === Channel.stdout || channel === Channel.stderr) terminal.write(payload);
    if (channel === Channel.status && payload.length)
      outcome = JSON.parse(new TextDecoder().decode(payload)).message ?? "The shell has exited.";
  };
  terminal.onData((text) => send(Channel.stdin, text));
  terminal.onResize(sendSize);
  shells.value = [...shells.peek(), { uid, container, terminal, fit, connection, end }];
}

export function closeShell(shell: Shell) {
  const { connection, terminal } = shell;
  connection.onopen = connection.onclose = connection.onmessage = null;
  connection.close();
  terminal.dispose();
  shells.value = shells.peek().filter((each) => each !== shell);
}
