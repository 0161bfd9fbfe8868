import { deepEqual } from "node:assert/strict";
import { test } from "node:test";
import type { Revision } from "../src/api/history";
import { suspect } from "../src/pages/suspect";

const at = (second: number) => new Date(second * 1000).toISOString();
const change = (name: string, second: number, action = "updated", user = "bob") =>
  ({
    group: "",
    resource: "things",
    namespace: "n",
    name,
    revision: second,
    time: at(second),
    action,
    user,
  }) as Revision;

test("the last change before a problem is blamed, and is reversible only if no later one would be lost", () => {
  const blamed = (...revisions: Revision[]) => {
    const found = suspect(revisions, at(10));
    return found && [found.revision.revision, found.isReversible];
  };
  deepEqual(blamed(change("web", 10.5), change("web", 2)), [10.5, true]);
  deepEqual(blamed(change("settings", 20), change("web", 5)), [5, true]);
  deepEqual(blamed(change("web", 20), change("web", 5)), [5, false]);
  deepEqual(blamed(change("web", 5, "created")), [5, false]);
  deepEqual(blamed(change("node", 10, "updated", "system:serviceaccount:kube-system:node-controller")), [
    10,
    false,
  ]);
  deepEqual(blamed(change("web", 5, "updated", "system:serviceaccount:ci:deployer")), [5, true]);
  deepEqual(blamed(change("web", 20)), undefined);
});
