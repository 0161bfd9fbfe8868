// Unit tests for UI logic that needs no browser.
import { deepEqual, equal } from "node:assert/strict";
import { test } from "node:test";
import type { KubeObject } from "../src/api/kinds";
import { conflicts, mergePatch } from "../src/editor/merge";
import { keysAbove, schemaAt } from "../src/editor/schema";
import { duration, quantity } from "../src/format";
import { health } from "../src/object/health";
import { references, selectorOf } from "../src/object/references";

const object = (apiVersion: string, kind: string, fields: object) =>
  ({ apiVersion, kind, metadata: { name: "web" }, ...fields }) as KubeObject;

test("an edit patches only what it changed", () => {
  const base = { spec: { replicas: 1, paused: true, args: ["a"], kept: { a: [1] } } };
  const edited = { spec: { replicas: 2, args: ["a", "b"], kept: { a: [1] } } };
  deepEqual(mergePatch(base, edited), { spec: { replicas: 2, paused: null, args: ["a", "b"] } });
});

test("Object.prototype property names are ordinary keys", () => {
  const edited = JSON.parse('{"__proto__": "a"}');
  equal(JSON.stringify(mergePatch({ constructor: "b" }, edited)), '{"constructor":null,"__proto__":"a"}');
});

test("only a different value in the same field is a conflict", () => {
  const base = { spec: { replicas: 1, paused: false } };
  const patch = { spec: { replicas: 2 } };
  deepEqual(conflicts(patch, base, { spec: { replicas: 1, paused: true } }), []);
  deepEqual(conflicts(patch, base, { spec: { replicas: 2 } }), []);
  deepEqual(conflicts(patch, base, { spec: { replicas: 3 } }), ["spec.replicas"]);
  deepEqual(conflicts({ spec: null }, base, { spec: { replicas: 3 } }), ["spec"]);
});

test("the cursor's key path is resolved through lists", () => {
  const above = ["spec:", "  volumes: []", "  containers:", "  - env:", "    - name: a"];
  deepEqual(keysAbove([...above, "      val"]), ["spec", "containers", "env"]);
  deepEqual(keysAbove([...above, "    ima"]), ["spec", "containers"]);
  deepEqual(keysAbove([...above, "  - "]), ["spec", "containers"]);
  deepEqual(keysAbove([...above, "sta"]), []);
});

test("a schema is followed through references and lists", () => {
  const schemas = { Port: { properties: { name: { type: "string" } } } };
  const root = { properties: { ports: { items: { allOf: [{ $ref: "#/components/schemas/Port" }] } } } };
  equal(schemaAt(schemas, root, ["ports", "name"])?.type, "string");
});

test("health reports the most severe state", () => {
  const crashing = { state: { waiting: { reason: "CrashLoopBackOff" } } };
  const cases: [KubeObject, string?, string?][] = [
    [
      object("v1", "Pod", { status: { phase: "Running", containerStatuses: [{ ready: false }, crashing] } }),
      "bad",
      "CrashLoopBackOff",
    ],
    [
      object("apps/v1", "Deployment", {
        spec: { replicas: 2 },
        status: { replicas: 3, updatedReplicas: 1, readyReplicas: 2 },
      }),
      "warn",
      "Rolling out, 2/2 ready",
    ],
    [
      object("v1", "Node", {
        spec: { unschedulable: true },
        status: { conditions: [{ type: "Ready", status: "Unknown" }] },
      }),
      "bad",
      "Not ready",
    ],
    [object("example.com/v1", "Pod", { status: { conditions: [null, 7], phase: {} } })],
  ];
  for (const [each, tone, text] of cases) deepEqual([health(each)?.tone, health(each)?.text], [tone, text]);
});

test("duplicate references are merged, and required overrides optional", () => {
  const volumes = [{ secret: { secretName: "key", optional: true } }];
  const containers = [
    { envFrom: [{ secretRef: { name: "key" } }, { secretRef: { name: "key", optional: true } }] },
  ];
  const found = references(object("v1", "Pod", { spec: { volumes, containers } }));
  deepEqual(found, [{ group: "", kind: "Secret", name: "key", optional: undefined }]);
});

test("a selector is formatted in query syntax", () => {
  const matchExpressions = [
    { key: "b", operator: "NotIn", values: ["1", "2"] },
    { key: "c", operator: "DoesNotExist" },
  ];
  const spec = { selector: { matchLabels: { a: "1" }, matchExpressions } };
  equal(selectorOf(object("apps/v1", "Deployment", { spec })), "a=1,b notin (1,2),!c");
});

test("a quantity is scaled by its suffix", () => {
  deepEqual(["0", "250m", "2Ki", "1.5M", "1e3"].map(quantity), [0, 0.25, 2048, 1_500_000, 1000]);
  equal(Math.round(quantity("12345678n") * 1000), 12);
});

test("a duration has a second unit only while the first is small", () => {
  deepEqual([-1, 59, 200, 601, 90_000].map(duration), ["0s", "59s", "3m20s", "10m", "1d1h"]);
});
