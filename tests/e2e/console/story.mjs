// A browser test of an on-call scenario: Bob breaks things, Alice fixes them, and Vera has read-only access.
// Started by src/scripts/nightly.rs.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { definitions, members } from "./clusterset.mjs";
import { apply, examine, kontiki, kubectl, signIn, runSteps, until, user } from "./harness.mjs";

const FIRST_LOAD_BYTES_MAX = 300_000;
const WEB = "/r/apps/deployments/shop/web";
const FIELD = /containers\[web\]\.env.*DATABASE_HOST/;
const LAST_LOG_LINE = "fatal: no such host: db.oders";
const ROWS = "1 anchor\n2 balsa\n3 rope";
const REPORT = "/r/batch/cronjobs/tools/report";

/** Bob uses kubectl. Alice and Vera are browser tabs. */
let bob, alice, vera;
let brokenAt, deadPod;

const button = (scope, name) => scope.getByRole("button", { name, exact: true });
const entry = (page, text) => page.getByRole("listitem").filter({ hasText: text });
const problem = (page) => entry(page, /The rollout of Deployment shop\/web is stuck: 1 pod is crashing/);
const host = () =>
  kubectl(
    "-n",
    "shop",
    "get",
    "deployment/web",
    "-o",
    "jsonpath={.spec.template.spec.containers[0].env[0].value}",
  );
const rolledOut = (namespace, workload) =>
  kubectl("-n", namespace, "rollout", "status", workload, "--timeout=20s");
const rows = () => kubectl("-n", "orders", "exec", "db-0", "--", "cat", "/data/rows");

const inTools = (...words) => kubectl("-n", "tools", ...words);

/** Replaces the editor's line that contains `old`, and keeps its indentation. */
async function replaceLine(page, old, text) {
  await page.locator(".cm-line", { hasText: old }).click();
  for (const key of ["End", "Shift+Home"]) await page.keyboard.press(key);
  await page.keyboard.insertText(text);
}

/** Enters a text on the Create page, and opens its review. */
async function review(page, text) {
  await page.visit("/create?ns=tools");
  await page.getByRole("textbox", { name: "YAML" }).click();
  await page.keyboard.insertText(text);
  await button(page, "Review").click();
  return page.getByRole("dialog");
}

/** Confirms the open dialog, and waits until the write has succeeded. */
async function confirm(page, name) {
  await button(page.getByRole("dialog"), name).click();
  await page.getByRole("dialog").waitFor({ state: "detached" });
}

/** Sends a request with a tab's session, bypassing the UI. */
const send = (page, method, path) =>
  page.evaluate(
    async ([method, path]) => {
      const response = await fetch(path, {
        method,
        headers: { "X-Kontiki-Session": localStorage.getItem("token") },
      });
      return { code: response.status, body: await response.json() };
    },
    [method, path],
  );

/** Opens a view and waits for the access review that decides whether an action button is shown. */
async function visitAndAwaitAccessReview(page, path, verb, resource) {
  const isReview = (response) =>
    response.ok() &&
    [`"${verb}"`, `"${resource}"`].every((word) => response.request().postData()?.includes(word));
  // Leave the current view first, because it may be sending the same access review.
  await page.goto("about:blank");
  await Promise.all([page.waitForResponse(isReview), page.visit(path)]);
}

await runSteps({
  async "a shop runs, and the overview finds nothing"() {
    await kubectl("apply", "-f", fileURLToPath(new URL("shop.yaml", import.meta.url)));
    bob = await user("bob", "cluster-admin");
    const users = [await user("alice", "cluster-admin"), await user("vera", "view")];
    await rolledOut("shop", "deployment/web");
    await rolledOut("orders", "statefulset/db");
    alice = await signIn(users[0]);
    await alice.getByRole("heading", { name: "Problems" }).waitFor();
    console.log(`         the first load took ${Math.ceil(alice.loadedBytes / 1000)} kB`);
    assert.ok(alice.loadedBytes > 10_000 && alice.loadedBytes < FIRST_LOAD_BYTES_MAX);
    await alice.getByRole("group", { name: "Servers" }).getByText("Leader").waitFor();
    await alice.getByText("2 of 2 nodes ready").waitFor();
    // Check only workload problems, because the test machine may have a full disk.
    await until("no workload is reported", async () => !(await entry(alice, /shop\/|orders\//).count()));
    await examine(alice, "healthy");
    vera = await signIn(users[1]);
    await vera.getByRole("heading", { name: "Problems" }).waitFor();
    const { body } = await send(vera, "GET", "/kontiki/v1/overview");
    assert.deepEqual([body.nodes, body.servers], [null, null]);
  },

  async "rows are typed into the database's shell"() {
    await alice.visit("/r/core/pods/orders/db-0?tab=shell");
    await button(alice, "Open a shell").click();
    await alice.locator(".xterm-rows").getByText("#").waitFor();
    await alice.keyboard.type(`printf '${ROWS.replaceAll("\n", "\\n")}\\n' > /data/rows; cat /data/rows\n`);
    await until("the rows are written", async () => (await rows()) === ROWS);
    await examine(alice, "shell");
    await vera.visit("/r/core/pods/orders/db-0?tab=shell");
    await vera.getByText("You do not have permission to open a shell").waitFor();
  },

  async "objects are created and applied after a dry run"() {
    const dialog = await review(alice, readFileSync(new URL("tools.yaml", import.meta.url), "utf8"));
    await dialog.getByText("Create Namespace tools").waitFor();
    await dialog.getByText("It may need an object above").waitFor();
    await examine(alice, "create");
    assert.equal(await kubectl("get", "namespace/tools", "--ignore-not-found"), "");
    await confirm(alice, "Apply");
    assert.match(await inTools("get", "cronjob/report", "-o", "json"), /"defaultMode": 288\b/);

    const map = (name, to) => `{apiVersion: v1, kind: ConfigMap, metadata: {${name}}, data: {to: ${to}}}`;
    const recipient = () => inTools("get", "configmap/mail", "-o", "jsonpath={.data.to}");
    await review(alice, map("name: mail", "alice"));
    await confirm(alice, "Apply");
    await alice.getByRole("heading", { name: "mail", exact: true }).waitFor();
    await inTools("patch", "configmap/mail", "-p", '{"data": {"to": "bob"}}');
    await review(alice, map("name: mail", "vera"));
    await dialog.getByText('conflict with "kubectl-patch"').waitFor();
    assert.equal(await recipient(), "bob");
    await confirm(alice, "Overwrite");
    assert.equal(await recipient(), "vera");
    await review(alice, map("generateName: mail-", "bob"));
    await confirm(alice, "Apply");
    await alice.getByRole("heading", { name: /^mail-\w{5}$/ }).waitFor();

    const denied = await review(vera, map("name: other", "vera"));
    await denied.getByText("is forbidden").waitFor();
    assert.ok(await button(denied, "Apply").isDisabled());
  },

  async "the editor reads numbers as kubectl does"() {
    // The editor renders only the lines near the viewport.
    const viewport = alice.viewportSize();
    await alice.setViewportSize({ ...viewport, height: 2000 });
    await alice.visit(`${REPORT}?tab=yaml`);
    await alice.getByText("Type to edit").waitFor();
    await replaceLine(alice, "defaultMode", "defaultMode: 0400");
    // The patch replaces the whole list of containers, including the large integer.
    await replaceLine(alice, "name: mail", "name: send");
    await button(alice, "Review changes").click();
    await alice.getByRole("group", { name: "Diff" }).getByText("defaultMode: 256").waitFor();
    await confirm(alice, "Save");
    await alice.setViewportSize(viewport);
    const stored = await inTools("get", "cronjob/report", "-o", "json");
    assert.match(stored, /"defaultMode": 256\b/);
    assert.match(stored, /"name": "send"/);
    assert.match(stored, /"terminationGracePeriodSeconds": 9007199254740993\b/);
  },

  async "the pod table shows CPU and memory"() {
    // A field selector makes the table request each pod's usage, as in a large cluster.
    for (const query of ["ns=orders", "fields=metadata.name=db-0"]) {
      await vera.visit(`/r/core/pods?${query}`);
      await vera.getByRole("row", { name: /^db-0 .* \d+m [\d.]+ [KM]iB$/ }).waitFor();
    }
    await vera.visit(`/r/core/pods?ns=orders&at=${new Date().toISOString()}`);
    await vera.getByRole("link", { name: "db-0" }).waitFor();
    assert.equal(await vera.getByRole("columnheader", { name: "CPU" }).count(), 0);
  },

  async "a CronJob is suspended, run and resumed"() {
    const suspended = () => inTools("get", "cronjob/report", "-o", "jsonpath={.spec.suspend}");
    await alice.visit(REPORT);
    await button(alice, "Suspend").click();
    await confirm(alice, "Suspend");
    assert.equal(await suspended(), "true");
    await button(alice, "Run now").click();
    await examine(alice, "run-now");
    await confirm(alice, "Run");
    await inTools("wait", "jobs", "--all", "--for=condition=Complete", "--timeout=20s");
    const owners = "jsonpath={.items[*].metadata.ownerReferences[*].name}";
    assert.equal(await inTools("get", "jobs", "-o", owners), "report");
    await button(alice, "Resume").click();
    await confirm(alice, "Resume");
    assert.equal(await suspended(), "false");
  },

  async "logs name their container, and are filtered by it and downloaded"() {
    await vera.visit(`${REPORT}?tab=logs`);
    const line = (hasText) => vera.getByRole("log").locator("div", { hasText });
    await line(/report-\S+\/count.*counted 3 orders/).waitFor();
    await line(/report-\S+\/send.*mailed the report/).waitFor();
    await vera.getByRole("combobox", { name: "Container" }).selectOption("send");
    await line("counted").waitFor({ state: "detached" });
    await line("mailed the report").waitFor();
    const [download] = await Promise.all([vera.waitForEvent("download"), button(vera, "Download").click()]);
    assert.equal(download.suggestedFilename(), "report.log");
    const saved = readFileSync(await download.path(), "utf8");
    assert.match(saved, /^\S+Z tools\/report-\S+\/send mailed the report\n$/);
  },

  async "a shell survives changing tabs and pages, but not signing out"() {
    const tab = (name) => alice.getByRole("navigation", { name: "Object tabs" }).getByRole("link", { name });
    const screen = alice.locator(".xterm-rows");
    await alice.visit("/r/core/pods/orders/db-0?tab=shell");
    await button(alice, "Open a shell").click();
    await screen.getByText("#").waitFor();
    await alice.keyboard.type("kept=41; echo first$kept\n");
    await screen.getByText("first41").waitFor();
    await tab("Summary").click();
    await alice.getByRole("link", { name: "Overview" }).click();
    await alice.getByRole("heading", { name: "Problems" }).waitFor();
    await alice.goBack();
    await tab("Shell").click();
    await screen.getByText("first41").waitFor();
    await alice.locator(".xterm-screen").click();
    await alice.keyboard.type("echo second$kept\n");
    await screen.getByText("second41").waitFor();
    await button(alice, "Close").click();
    await screen.waitFor({ state: "detached" });

    await button(alice, "Open a shell").click();
    await screen.getByText("#").waitFor();
    await button(alice, "Sign out").click();
    await alice.getByText("kontiki console").first().waitFor();
    // A new fragment signs in without a reload, which would also close the shell.
    await alice.evaluate((hash) => (location.hash = hash), new URL(await alice.link()).hash);
    await button(alice, "Open a shell").waitFor();
  },

  async "a rollout breaks, and the overview shows the change, its author and the pod's logs"() {
    await alice.visit("/");
    await bob.kubectl("-n", "shop", "set", "env", "deployment/web", "DATABASE_HOST=db.oders");
    await problem(alice).waitFor();
    brokenAt = new Date().toISOString();
    deadPod = await until(
      "the overview names the pod",
      async () =>
        (await send(alice, "GET", "/kontiki/v1/overview")).body.problems.find(({ pod }) => pod)?.pod,
    );
    await visitAndAwaitAccessReview(vera, "/", "update", "deployments");
    for (const page of [alice, vera]) {
      for (const text of ["exited with code 1", "bob changed Deployment shop/web", FIELD, LAST_LOG_LINE]) {
        await problem(page).getByText(text).waitFor();
      }
    }
    await button(problem(alice), "Revert").waitFor();
    await examine(alice, "overview");
  },

  async "a read-only user sees no actions, and writes are denied"() {
    await examine(vera, "overview-of-a-viewer");
    assert.equal(await button(vera, "Revert").count(), 0);
    const { code } = await send(
      vera,
      "POST",
      "/kontiki/v1/rollback?resource=deployments.apps&namespace=shop&name=web",
    );
    assert.equal(code, 403);
    assert.equal(await host(), "db.oders");
  },

  async "the leader is killed, and the open page reports it"() {
    const leader = await until("a server leads", async () =>
      JSON.parse(await kontiki("status", "-o", "json")).servers.find((server) => server.leader),
    );
    process.kill(leader.pid, "SIGKILL");
    await alice.getByText(`Server ${leader.name} is not responding.`).waitFor();
    await kubectl("-n", "default", "label", "serviceaccount/default", "survived=yes", "--overwrite");
    await examine(alice, "leader-killed");
  },

  async "history names the user and the field"() {
    for (const page of [vera, alice]) {
      await page.visit(`${WEB}?tab=history`);
      await entry(page, "bob changed").getByText(FIELD).waitFor();
      await entry(page, "bob changed").getByRole("insertion").getByText("db.oders").waitFor();
    }
    await button(entry(alice, "bob changed"), "Restore previous").click();
    await alice.getByRole("dialog").getByRole("insertion").getByText("db.orders").waitFor();
    await examine(alice, "dry-run");
    await button(alice, "Cancel").click();
    assert.equal(await host(), "db.oders");
  },

  async "a change can be reverted, reapplied with Undo, and restored from history"() {
    await alice.visit("/");
    await button(problem(alice), "Revert").click();
    await button(alice, "Undo").waitFor();
    assert.equal(await host(), "db.orders");
    await button(alice, "Undo").click();
    await until("the change is there again", async () => (await host()) === "db.oders");
    await alice.visit(`${WEB}?tab=history`);
    await button(entry(alice, "bob changed"), "Restore previous").click();
    await button(alice.getByRole("dialog"), "Restore").click();
    await alice.getByRole("dialog").waitFor({ state: "detached" });
    assert.equal(await host(), "db.orders");
    await alice.visit("/");
    await alice.getByRole("heading", { name: "Problems" }).waitFor();
    await rolledOut("shop", "deployment/web");
    await entry(alice, "shop/web").first().waitFor({ state: "detached" });
  },

  async "logs of the deleted pod are searchable and rendered as plain text"() {
    for (const page of [vera, alice]) {
      await until("the pod counts as deleted", async () => {
        await page.visit(`${WEB}?tab=logs`);
        const line = page
          .getByRole("log")
          .locator("div", { hasText: LAST_LOG_LINE })
          .filter({ hasText: deadPod })
          .first();
        return (await line.innerText()).includes("(deleted)");
      });
      await page.getByRole("log").getByText("<img src=x").first().waitFor();
      assert.equal(await page.getByRole("log").locator("img").count(), 0);
    }
    await examine(alice, "logs");
    await alice.getByRole("searchbox", { name: "Search the logs" }).fill("FATAL");
    await alice.keyboard.press("Enter");
    await alice.getByRole("log").getByText("starting").first().waitFor({ state: "detached" });
    await alice.getByRole("log").getByText(LAST_LOG_LINE).first().waitFor();
  },

  async "a deleted namespace returns with its database's rows"() {
    await bob.kubectl("delete", "namespace", "orders", "--ignore-not-found", "--timeout=20s");
    await until("it is gone", async () => !(await kubectl("get", "namespace/orders", "--ignore-not-found")));
    const deletion = (page) => entry(page, /deleted Namespace orders/);
    await visitAndAwaitAccessReview(vera, "/history", "create", "statefulsets");
    await entry(vera, "deleted StatefulSet orders/db").waitFor();
    await examine(vera, "history-of-a-viewer");
    assert.equal(await button(vera, "Undelete").count(), 0);
    await send(vera, "POST", "/kontiki/v1/undelete?resource=namespaces&name=orders");
    assert.equal(await kubectl("get", "namespace/orders", "--ignore-not-found"), "");
    await vera.goto("about:blank");

    await alice.visit("/history");
    await button(deletion(alice), "Undelete").waitFor();
    await examine(alice, "history");
    await button(deletion(alice), "Undelete").click();
    const dialog = alice.getByRole("dialog");
    await dialog.getByText("PersistentVolumeClaim orders/data-db-0").waitFor();
    await examine(alice, "undelete");
    await button(dialog, "Undelete").click();
    await dialog.waitFor({ state: "detached" });
    assert.equal(await rows(), ROWS);
  },

  async "the whole console goes back in time"() {
    await alice.visit(`/r/core/pods?ns=shop&at=${brokenAt}`);
    await alice.getByRole("link", { name: deadPod }).waitFor();
    await alice.visit(`/history?ns=shop&at=${brokenAt}`);
    await entry(alice, "bob changed").waitFor();
    assert.equal(await entry(alice, "alice changed").count(), 0);
    await examine(alice, "past");
    const slider = alice.getByRole("slider", { name: "Point in time" });
    await slider.press("End");
    await entry(alice, "alice changed").first().waitFor();
    await slider.press("Home");
    await alice.waitForURL(/at=/);
    await entry(alice, "alice changed").first().waitFor({ state: "detached" });
  },

  async "a cluster set is shown only if it exists and the user can read it"() {
    const requested = [];
    const note = (request) =>
      /\/cluster(profiles|properties)|\/placements/.test(request.url()) && requested.push(request.url());
    for (const page of [alice, vera]) page.on("request", note);
    await alice.visit("/clusters");
    await alice.getByText("No clusters to show").waitFor();
    const { port } = new URL(alice.url());
    await alice.goto("about:blank");
    alice.off("request", note);
    await apply("definitions", definitions);
    await apply("members", members(`https://localhost:${port}`));
    await visitAndAwaitAccessReview(vera, "/", "list", "clusterprofiles");
    await vera.getByRole("heading", { name: "Problems" }).waitFor();
    assert.equal(await vera.getByRole("link", { name: "Clusters" }).count(), 0);
    await vera.goto("about:blank");
    assert.deepEqual(requested, []);

    await alice.visit("/");
    await entry(alice, "Placement shop/web has failed over.").getByText("the replicas of c").waitFor();
    await examine(alice, "cluster-lost");
    await alice.getByRole("link", { name: "Cluster c is unreachable." }).click();
    await alice.getByRole("row", { name: /^a Hub Healthy .* 1.37.0 10.201.0.0\/16/ }).waitFor();
    await alice.getByRole("row", { name: /shop web .* a: 3 b: 3 c: 2, failed over/ }).waitFor();
    await examine(alice, "clusters");
  },

  // The console of `b` is the same server under another host name, and thus a different origin.
  async "switching clusters preserves the view and sends no credentials"() {
    await alice.visit("/r/core/pods?ns=shop");
    const host = `localhost:${new URL(alice.url()).port}`;
    await button(alice, "Cluster a").click();
    const dialog = alice.getByRole("dialog");
    await entry(dialog, "Unreachable").getByText("No console address").waitFor();
    await examine(alice, "switcher");
    const [arrival] = await Promise.all([
      alice.waitForRequest((request) => request.isNavigationRequest()),
      dialog.getByRole("link", { name: host }).click(),
    ]);
    assert.equal(arrival.url(), `https://${host}/r/core/pods?ns=shop&cluster=b`);
    const headers = Object.keys(await arrival.allHeaders());
    assert.deepEqual(
      headers.filter((name) => /cookie|referer|session|authorization/.test(name)),
      [],
    );
    await alice.getByText(`kontiki console --context b --console-address ${host}`).waitFor();
    await examine(alice, "switched");
    // Signing in opens a new tab, and the waiting tab then resumes its view.
    const opened = await alice.context().newPage();
    await opened.goto(await alice.link("--console-address", host));
    await alice.getByRole("heading", { name: "Pods" }).waitFor();
    await opened.close();
    await alice.getByText("This is cluster a. The link was meant for cluster b.").waitFor();
  },

  async "the other pages are accessible, too"() {
    await until("there are samples", async () => {
      await alice.visit(`${WEB}?tab=charts&range=900`);
      await alice.getByText("Sampled every").waitFor();
      return alice.getByRole("img", { name: /^Memory, latest: Used [1-9]/ }).count();
    });
    await examine(alice, "charts");
    const views = {
      table: ["/r/core/pods", "db-0"],
      object: [WEB, "ReplicaSet"],
      yaml: [`${WEB}?tab=yaml`, "apiVersion"],
      "all-logs": ["/logs", "listening on port"],
      missing: ["/r/core/pods/shop/none", "There is no Pod with this name"],
    };
    for (const [name, [path, text]] of Object.entries(views)) {
      await alice.visit(path);
      await alice.getByRole("main").getByText(text).first().waitFor();
      await examine(alice, name);
    }
    await alice.evaluate(() => localStorage.clear());
    await alice.visit("/");
    await alice.getByText("kontiki console").first().waitFor();
    await examine(alice, "signed-out");
  },
});
