// Summarizes an object's health as a short label and a color.
import type { KubeObject } from "../api/kinds";
import type { Tone } from "../ui/parts";

export interface Health {
  tone: Tone;
  text: string;
  /** The cause, as reported in the object's status. */
  message?: string;
}

export interface Condition {
  type: string;
  status: string;
  reason?: string;
  message?: string;
  lastTransitionTime?: string;
}

/** The color of a phase or reason, such as `Running` or `CrashLoopBackOff`. */
export function toneOf(status: string): Tone {
  if (/Err|Fail|BackOff|OOM|Evicted|Lost|NotReady|Invalid|Exceeded|Unknown|CannotRun|ExitCode/.test(status))
    return "bad";
  if (/Pending|Creating|Init|Terminating|Warning|Disabled|Gated|Released|Unschedulable/.test(status))
    return "warn";
  return /^(Running|Ready|Active|Bound|Available|Healthy)$/.test(status) ? "good" : "neutral";
}

export function conditionTone({ type, status }: Condition): Tone {
  if (status !== "True" && status !== "False") return "warn";
  const isTrouble = /Pressure|Unavailable|Fail|Degraded|Stalled|Conflicted|Disruption|Remaining|Error/.test(
    type,
  );
  if (isTrouble) return status === "True" ? "bad" : "neutral";
  if (/Suspended|Limited|Resiz/.test(type)) return "neutral";
  return status === "True" ? "good" : "warn";
}

export function conditionsOf(object: KubeObject): Condition[] {
  const { conditions, parents } = object.status ?? {};
  const all = Array.isArray(parents) ? parents.flatMap((parent) => parent?.conditions ?? []) : conditions;
  return Array.isArray(all) ? all.filter((condition) => typeof condition?.type === "string") : [];
}

/** Returns undefined for an object without a status, such as a ConfigMap. */
export function health(object: KubeObject): Health | undefined {
  const { deletionTimestamp, finalizers } = object.metadata;
  if (deletionTimestamp) {
    return {
      tone: "warn",
      text: "Terminating",
      message: finalizers?.length ? `Waiting for ${finalizers.join(", ")}.` : undefined,
    };
  }
  const { spec, status } = object;
  switch (`${object.apiVersion} ${object.kind}`) {
    case "v1 Pod":
      return pod(object);
    case "v1 Node":
      return node(object);
    case "apps/v1 Deployment":
    case "apps/v1 StatefulSet":
    case "apps/v1 ReplicaSet":
      return replicas(
        object,
        spec?.replicas ?? 1,
        status?.readyReplicas ?? 0,
        status?.replicas - (status?.updatedReplicas ?? 0),
      );
    case "apps/v1 DaemonSet":
      return replicas(
        object,
        status?.desiredNumberScheduled ?? 0,
        status?.numberReady ?? 0,
        status?.currentNumberScheduled - (status?.updatedNumberScheduled ?? 0),
      );
    case "batch/v1 Job":
    case "batch/v1 CronJob":
      return job(object);
    default:
      return other(object);
  }
}

/** Summarizes one container status. */
export function containerHealth({ state, ready }: any): Health {
  const stopped = state?.waiting ?? state?.terminated;
  if (!stopped) return ready ? { tone: "good", text: "Running" } : { tone: "warn", text: "Not ready" };
  const text = stopped.reason ?? "Waiting";
  return { tone: stopped.exitCode ? "bad" : toneOf(text), text, message: stopped.message };
}

const condition = (object: KubeObject, type: string, status: string) =>
  conditionsOf(object).find((each) => each.type === type && each.status === status);

function pod(object: KubeObject): Health {
  const {
    phase = "Pending",
    reason,
    message,
    initContainerStatuses = [],
    containerStatuses = [],
  } = object.status ?? {};
  if (phase === "Succeeded") return { tone: "neutral", text: "Completed" };
  if (reason) return { tone: "bad", text: reason, message };
  const unscheduled = condition(object, "PodScheduled", "False");
  if (unscheduled) return { tone: "warn", text: unscheduled.reason ?? phase, message: unscheduled.message };
  const containers = [...initContainerStatuses, ...containerStatuses].map(containerHealth);
  const worst =
    containers.find(({ tone }) => tone === "bad") ?? containers.find(({ tone }) => tone === "warn");
  if (worst) return worst;
  if (phase === "Running" && !condition(object, "Ready", "True")) return { tone: "warn", text: "Not ready" };
  return { tone: toneOf(phase), text: phase };
}

function node(object: KubeObject): Health {
  const trouble = conditionsOf(object).find((each) => conditionTone(each) === "bad");
  if (!condition(object, "Ready", "True")) {
    return {
      tone: "bad",
      text: "Not ready",
      message: conditionsOf(object).find(({ type }) => type === "Ready")?.message,
    };
  }
  if (trouble) return { tone: "bad", text: trouble.type, message: trouble.message };
  return object.spec?.unschedulable ? { tone: "warn", text: "Cordoned" } : { tone: "good", text: "Ready" };
}

function replicas(object: KubeObject, desired: number, ready: number, outdated: number): Health {
  const text = `${ready}/${desired} ready`;
  const stuck = condition(object, "ReplicaFailure", "True") ?? condition(object, "Progressing", "False");
  if (stuck) return { tone: "bad", text: `Stuck, ${text}`, message: stuck.message };
  if (!desired) return { tone: "neutral", text: "Scaled to zero" };
  if (!ready) return { tone: "bad", text };
  if (object.spec?.paused) return { tone: "warn", text: `Paused, ${text}` };
  if (outdated > 0 && object.kind !== "ReplicaSet") return { tone: "warn", text: `Rolling out, ${text}` };
  return { tone: ready < desired ? "warn" : "good", text };
}

function job(object: KubeObject): Health {
  const failed = condition(object, "Failed", "True");
  if (failed) return { tone: "bad", text: "Failed", message: failed.message };
  if (condition(object, "Complete", "True")) return { tone: "neutral", text: "Complete" };
  if (object.spec?.suspend) return { tone: "warn", text: "Suspended" };
  return { tone: "good", text: object.kind === "Job" ? "Running" : "Scheduled" };
}

function other(object: KubeObject): Health | undefined {
  const relevant = conditionsOf(object).filter(({ type }) =>
    /^(Ready|Available|Accepted|Programmed|ResolvedRefs|Established)$/.test(type),
  );
  const unmet = relevant.find(({ status }) => status !== "True");
  if (unmet)
    return { tone: "bad", text: String(unmet.reason ?? `Not ${unmet.type}`), message: unmet.message };
  if (relevant[0]) return { tone: "good", text: relevant[0].type };
  const phase = object.status?.phase;
  return typeof phase === "string" ? { tone: toneOf(phase), text: phase } : undefined;
}
