// The Shell tab of a pod.
import "@xterm/xterm/css/xterm.css";
import { useLayoutEffect, useRef } from "preact/hooks";
import { objectPath } from "../api/kinds";
import { useLoad } from "../api/load";
import { canI } from "../api/rights";
import { selectedTime, param, setParams } from "../location";
import { Await, Empty } from "../ui/states";
import type { TabProps } from ".";
import { closeShell, openShell, type Shell, shells } from "./terminals";
import "./shell.css";

const COMMAND = ["sh", "-c", "export TERM=xterm-256color; command -v bash >/dev/null && exec bash; exec sh"];

export function ShellTab({ target, object }: TabProps) {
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
  const uid = object?.metadata.uid ?? "";
  const own = shells.value.filter((shell) => shell.uid === uid);
  const wanted = param("container") || own.at(-1)?.container;
  const container = running.find((name) => name === wanted) ?? running[0];
  const shell = own.find((each) => each.container === container);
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
  // The user must start each shell, so that opening a link never runs a command in a container.
  const start = () => {
    if (shell) closeShell(shell);
    openShell(uid, container, `${objectPath(target)}/exec?${query}`);
  };
  return (
    <>
      <div class="row">
        <select
          aria-label="Container"
          value={container}
          onChange={(event) => setParams({ container: event.currentTarget.value })}
        >
          {running.map((name) => (
            <option>{name}</option>
          ))}
        </select>
        <button class={shell ? undefined : "primary"} onClick={start}>
          {shell ? "Open a new shell" : "Open a shell"}
        </button>
        {shell && <button onClick={() => closeShell(shell)}>Close</button>}
        {shell && (
          <span class="muted">
            <kbd>Shift</kbd> <kbd>Tab</kbd> leaves the terminal.
          </span>
        )}
      </div>
      {shell && <Screen shell={shell} />}
    </>
  );
}

function Screen({ shell: { terminal, fit, end } }: { shell: Shell }) {
  const box = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    const element = box.current!;
    if (terminal.element) {
      element.append(terminal.element);
    } else {
      const { fontFamily, color: foreground, backgroundColor: background } = getComputedStyle(element);
      terminal.options = { fontFamily, theme: { foreground, background } };
      terminal.open(element);
    }
    const observer = new ResizeObserver(() => fit.fit());
    observer.observe(element);
    return () => {
      observer.disconnect();
      terminal.element?.remove();
    };
  }, [terminal]);
  return (
    <>
      {end.value && (
        <p class="notice" role="status">
          {end.value}
        </p>
      )}
      <div class="shell">
        <div ref={box} />
      </div>
    </>
  );
}
