import { deepEqual, equal } from "node:assert/strict";
import { test } from "node:test";
import { clustersOf, consoleHost, sharesOf, signInCommand, clusterSetProblems } from "../src/clusters/set";

const conditions = (all: Record<string, string>) =>
  Object.entries(all).map(([type, status]) => ({ type, status, lastTransitionTime: "2026-01-01T00:00:00Z" }));
const object = (name: string, status?: object): any => ({ metadata: { name, namespace: "shop" }, status });
const profile = (name: string, ControlPlaneHealthy: string, others = {}) =>
  object(name, { conditions: conditions({ ControlPlaneHealthy, ...others }) });
const placement = (FailedOver: string, state: string) =>
  object("web", {
    conditions: conditions({ FailedOver }),
    clusters: [
      { name: "a", state: "Healthy" },
      { name: "constructor", state },
    ],
    workloads: [{ shares: { a: 3, constructor: 2 } }, { shares: { a: 1 } }, {}],
  });

test("only the host of a member's HTTPS console address is used", () => {
  for (const [claim, host] of [
    ["https://10.0.0.2:7443", "10.0.0.2:7443"],
    ["https://[2001:db8::1]:7443", "[2001:db8::1]:7443"],
    ["https://B.example/r/core/secrets#code=1", "b.example"],
    ["https://bаnk.example", "xn--bnk-6cd.example"],
    ["https://b.example@evil.example"],
    ["https://b.example;reboot"],
    ["https://$(reboot).example"],
    ["https://--kubeconfig"],
    ["http://b.example"],
    ["javascript:alert(1)"],
    ["//b.example"],
    [],
  ]) {
    equal(consoleHost(claim), host, claim);
  }
  equal(signInCommand("b", "[::1]:7443"), "kontiki console --context b --console-address '[::1]:7443'");
});

test("a member that cannot reach the hub reports cluster health as unknown", () => {
  const seen = (own: string, link: string) => {
    const all = [profile("a", "True"), profile("b", "True", { HubReachable: link }), profile("c", "False")];
    const clusters = clustersOf([...all, object("d"), object("no.member")], own);
    return [
      clusters.map(({ state }) => state).join(" "),
      ...clusterSetProblems(clusters, []).map((t) => t.summary),
    ];
  };
  const usual = ["Healthy Healthy Unreachable Unknown", "Cluster c is unreachable."];
  deepEqual(seen("b", "True"), usual);
  deepEqual(seen("a", "False"), usual);
  deepEqual(seen("d", "True"), usual);
  deepEqual(seen("b", "False"), [
    "Unknown Unknown Unknown Unknown",
    "The hub of the cluster set is unreachable.",
  ]);
});

test("the shares of a Placement are summed by cluster, and a failover is a problem until it is over", () => {
  deepEqual(
    sharesOf(placement("False", "Healthy")).map(({ replicas }) => replicas),
    [4, 2],
  );
  deepEqual(sharesOf(object("new")), []);
  const causes = (status: string, state: string) =>
    clusterSetProblems([], [placement(status, state)]).map(({ cause }) => cause.slice(0, 30));
  deepEqual(causes("False", "Unreachable"), []);
  deepEqual(causes("True", "FailedOver"), ["Other clusters have taken over"]);
  deepEqual(causes("True", "Returning"), ["Cluster constructor is back; t"]);
});
