// What the user may do. This only decides what is offered: the server decides what happens.
import { json } from "./client";
import { useLoad } from "./load";

export interface Right {
  verb: string;
  group?: string;
  resource: string;
  subresource?: string;
  namespace?: string;
  name?: string;
}

export async function may(right: Right, signal?: AbortSignal): Promise<boolean> {
  const apiVersion = "authorization.k8s.io/v1";
  const body = { apiVersion, kind: "SelfSubjectAccessReview", spec: { resourceAttributes: right } };
  const path = `/apis/${apiVersion}/selfsubjectaccessreviews`;
  return (await json<{ status: { allowed: boolean } }>(path, { body, signal })).status.allowed;
}

/** Whether the user has all of these rights today; false until that is known. */
export function useMay(...rights: Right[]): boolean {
  const answers = useLoad((signal) => Promise.all(rights.map((right) => may(right, signal))), rights);
  return answers.value?.every(Boolean) ?? false;
}
