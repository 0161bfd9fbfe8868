// Exercises common uses of the JavaScript client against the cluster in KUBECONFIG.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { PassThrough, Readable } from "node:stream";

// `import` ignores NODE_PATH, but `require` honors it.
const k8s = createRequire(import.meta.url)("@kubernetes/client-node");

const namespace = "javascript";
const config = new k8s.KubeConfig();
config.loadFromDefault();
const core = config.makeApiClient(k8s.CoreV1Api);

async function waitUntil(what, check) {
  const deadline = Date.now() + 120_000;
  while (Date.now() < deadline) {
    const found = await check();
    if (found) return found;
    await new Promise((done) => setTimeout(done, 100));
  }
  assert.fail(`${what}: not in time`);
}

async function anInformerFollowsChanges() {
  const seen = [];
  const list = () => core.listNamespacedConfigMap({ namespace });
  const informer = k8s.makeInformer(config, `/api/v1/namespaces/${namespace}/configmaps`, list);
  for (const event of ["add", "update", "delete"]) {
    informer.on(event, (object) => object.metadata.name === "followed" && seen.push(event));
  }
  await informer.start();
  const metadata = { name: "followed" };
  await core.createNamespacedConfigMap({ namespace, body: { metadata, data: { a: "1" } } });
  await core.replaceNamespacedConfigMap({ namespace, name: "followed", body: { metadata, data: { a: "2" } } });
  await core.deleteNamespacedConfigMap({ namespace, name: "followed" });
  await waitUntil("the informer saw all", () => seen.length >= 3);
  await informer.stop();
  assert.deepEqual(seen, ["add", "update", "delete"]);
}

async function fieldsAreAppliedAndOwned() {
  const objects = k8s.KubernetesObjectApi.makeApiClient(config);
  const apply = (manager, value, force) =>
    objects.patch(
      { apiVersion: "v1", kind: "ConfigMap", metadata: { name: "owned", namespace }, data: { a: value } },
      undefined, undefined, manager, force, k8s.PatchStrategy.ServerSideApply,
    );
  await apply("one", "1");
  await assert.rejects(apply("two", "2"), (error) => error.code === 409 && /conflict with/.test(error.body ?? error.message));
  assert.equal((await apply("two", "2", true)).data.a, "2");
}

async function aPodIsReadAndEntered() {
  const container = { name: "web", image: "docker.io/library/kontiki-hello:1" };
  await core.createNamespacedPod({ namespace, body: { metadata: { name: "web" }, spec: { containers: [container] } } });
  const running = async () => (await core.readNamespacedPodStatus({ namespace, name: "web" })).status.phase === "Running";
  await waitUntil("the pod runs", running);

  const output = new PassThrough();
  const status = await new Promise((done, failed) => {
    const exec = new k8s.Exec(config);
    exec.exec(namespace, "web", "web", ["cat"], output, output, Readable.from(["typed\n"]), false, done).catch(failed);
    // The end of the stream closes the stdin of `cat`.
  });
  assert.equal(status.status, "Success", JSON.stringify(status));
  assert.equal(String(output.read()), "typed\n");

  const log = new PassThrough();
  await new k8s.Log(config).log(namespace, "web", "web", log, { follow: false });
  await waitUntil("the log says something", () => /listening/.test(String(log.read() ?? "")));
}

await core.createNamespace({ body: { metadata: { name: namespace } } });
await anInformerFollowsChanges();
await fieldsAreAppliedAndOwned();
await aPodIsReadAndEntered();
await core.deleteNamespace({ name: namespace });
console.log("done");
process.exit(0);
