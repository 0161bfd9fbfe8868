// Permission checks. They only control which actions the UI offers; the server enforces access.
import { json } from "./client";
import { useLoad } from "./load";

export interface Permission {
  verb: string;
  group?: string;
  resource: string;
  subresource?: string;
  namespace?: string;
  name?: string;
}

export async function canI(permission: Permission, signal?: AbortSignal): Promise<boolean> {
  const apiVersion = "authorization.k8s.io/v1";
  const body = { apiVersion, kind: "SelfSubjectAccessReview", spec: { resourceAttributes: permission } };
  const path = `/apis/${apiVersion}/selfsubjectaccessreviews`;
  return (await json<{ status: { allowed: boolean } }>(path, { body, signal })).status.allowed;
}

/** Whether the user currently has all of these permissions. False while the checks are pending. */
export function useCanI(...permissions: Permission[]): boolean {
  const decisions = useLoad(
    (signal) => Promise.all(permissions.map((permission) => canI(permission, signal))),
    permissions,
  );
  return decisions.value?.every(Boolean) ?? false;
}
