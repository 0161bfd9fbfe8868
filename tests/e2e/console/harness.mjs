// Cluster and browser helpers for story.mjs. Every wait polls a condition instead of sleeping.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { existsSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { delimiter, join } from "node:path";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";

// The test tools are dependencies of the console's npm package.
const require = createRequire(new URL("../../../control-plane/console/web/", import.meta.url));
const { chromium } = require("playwright-core");
const axe = require("axe-core");

/** The timeout for all waits. Only a failing run takes this long. */
const TIMEOUT_MS = Number(process.env.PATIENCE_S ?? 240) * 1000;
const POLL_MS = 300;
const DESKTOP = { width: 1280, height: 720 };
const PHONE = { width: 390, height: 780 };

const { KONTIKI, WORKDIR, SHOTS } = process.env;
const DATA_DIR = join(WORKDIR, "data");

async function run(program, words) {
  const { stdout } = await promisify(execFile)(program, words, { timeout: TIMEOUT_MS });
  return stdout.trim();
}

/** Retries until `attempt` resolves to a truthy value. */
export async function until(what, attempt) {
  const deadline = performance.now() + TIMEOUT_MS;
  for (let cause; ; await setTimeout(POLL_MS)) {
    const outcome = await attempt().catch((error) => void (cause = error));
    if (outcome) return outcome;
    if (performance.now() > deadline) throw new Error(`gave up waiting until ${what}`, { cause });
  }
}

export const kontiki = (...words) => run(KONTIKI, [...words, "--data-dir", DATA_DIR]);

/** Returns a kubectl runner that retries until success. Use it only for idempotent commands. */
function kubectlOf(kubeconfig) {
  const flags = [
    "--kubeconfig",
    kubeconfig,
    "--cache-dir",
    join(WORKDIR, "kubectl"),
    "--request-timeout=30s",
  ];
  return async (...words) =>
    (
      await until(`kubectl ${words.join(" ")} succeeds`, async () => [
        await run("kubectl", [...flags, ...words]),
      ])
    )[0];
}

export const kubectl = kubectlOf(join(DATA_DIR, "kubeconfig"));

/** Applies objects as the administrator. `name` is the base name of the manifest file. */
export function apply(name, items) {
  const file = join(WORKDIR, `${name}.json`);
  writeFileSync(file, JSON.stringify({ apiVersion: "v1", kind: "List", items }));
  return kubectl("apply", "-f", file);
}

/** A user with a client certificate and one of the default roles. */
export async function user(name, role) {
  const kubeconfig = join(WORKDIR, `${name}.kubeconfig`);
  writeFileSync(kubeconfig, await kontiki("kubeconfig", "--user", name));
  const rbac = "rbac.authorization.k8s.io";
  const binding = {
    apiVersion: `${rbac}/v1`,
    kind: "ClusterRoleBinding",
    metadata: { name },
    roleRef: { apiGroup: rbac, kind: "ClusterRole", name: role },
    subjects: [{ apiGroup: rbac, kind: "User", name }],
  };
  await apply(name, [binding]);
  return { name, kubeconfig, kubectl: kubectlOf(kubeconfig) };
}

const executablePath = process.env.PATH.split(delimiter)
  .map((directory) => join(directory, "chromium"))
  .find(existsSync);
const browser = await chromium.launch({ executablePath, timeout: TIMEOUT_MS, handleSIGTERM: false });
// Playwright closes the browser on exit.
process.on("SIGTERM", () => process.exit(1));
const tabs = new Map();
/** Uncaught page exceptions, content security policy violations and axe findings. */
const faults = [];

/** Opens a `kontiki console` link in a new browser context. `page.loadedBytes` counts downloaded bytes. */
export async function signIn({ name, kubeconfig }) {
  const context = await browser.newContext({
    ignoreHTTPSErrors: true,
    viewport: DESKTOP,
    locale: "en-GB",
    reducedMotion: "reduce",
  });
  context.setDefaultTimeout(TIMEOUT_MS);
  const page = await context.newPage();
  tabs.set(name, page);
  page.on("pageerror", (error) => faults.push(`${page.url()}: ${error.stack}`));
  page.on(
    "console",
    (line) => /Content.Security.Policy/i.test(line.text()) && faults.push(`${page.url()}: ${line.text()}`),
  );
  const network = await context.newCDPSession(page);
  page.loadedBytes = 0;
  network.on("Network.loadingFinished", ({ encodedDataLength }) => (page.loadedBytes += encodedDataLength));
  await network.send("Network.enable");
  page.link = (...flags) => run(KONTIKI, ["console", "--no-browser", "--kubeconfig", kubeconfig, ...flags]);
  const link = await until("there is a link", () => page.link());
  page.visit = (path) => page.goto(new URL(path, link).href);
  await page.goto(link);
  return page;
}

/** Checks the view with axe, light and dark, and that it fits a phone. */
export async function examine(page, name) {
  await until(
    `${name} has loaded`,
    async () => !(await page.getByRole("status", { name: "Loading" }).count()),
  );
  await page.evaluate(`window.axe || (() => { ${axe.source} })()`);
  const picture = (suffix) => SHOTS && page.screenshot({ path: join(SHOTS, `${name}-${suffix}.png`) });
  for (const colorScheme of ["dark", "light"]) {
    await page.emulateMedia({ colorScheme });
    const { violations } = await page.evaluate((options) => window.axe.run(options), {
      resultTypes: ["violations"],
      ...(colorScheme === "dark" && { runOnly: ["color-contrast"] }),
    });
    for (const { id, impact, nodes } of violations.filter(({ impact }) =>
      ["serious", "critical"].includes(impact),
    )) {
      faults.push(
        `${name}, ${colorScheme}: ${id} (${impact}) at ${nodes[0].html}\n${nodes[0].failureSummary}`,
      );
    }
    await picture(colorScheme);
  }
  await page.setViewportSize(PHONE);
  await page.waitForFunction(() => document.documentElement.scrollWidth <= innerWidth);
  await picture("phone");
  await page.setViewportSize(DESKTOP);
}

/** Runs the steps in order and stops at the first failure. */
export async function runSteps(steps) {
  try {
    for (const [title, step] of Object.entries(steps)) {
      console.log(`[${(performance.now() / 1000).toFixed(0).padStart(4)} s] ${title}`);
      await step();
    }
    assert.equal(faults.length, 0, "the pages have faults");
  } catch (error) {
    console.error(error, ...faults.map((fault) => `\n${fault}`));
    process.exitCode = 1;
    for (const [name, page] of tabs) {
      await page.screenshot({ path: join(WORKDIR, `${name}.png`), timeout: 10_000 }).catch(console.error);
    }
  } finally {
    await browser.close();
  }
}
