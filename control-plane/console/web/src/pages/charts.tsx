// CPU, memory, network and restart charts for a node, workload or pod.
import { useLayoutEffect, useRef } from "preact/hooks";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { json } from "../api/client";
import { useLoad } from "../api/load";
import { bytes, duration } from "../format";
import { selectedTime, param, setParams } from "../location";
import { Card } from "../ui/parts";
import { Await, Empty } from "../ui/states";
import type { TabProps } from ".";
import "./charts.css";

const REFRESH_MS = 30_000;
const HEIGHT = 170;
const RANGES: [string, number][] = [
  ["Last 15 minutes", 900],
  ["Last hour", 3_600],
  ["Last 6 hours", 21_600],
  ["Last day", 86_400],
];
const LONG_RANGES: [string, number][] = [["Last week", 604_800]];

type Column = "cpu" | "cpuRequest" | "memory" | "memoryRequest" | "receive" | "transmit" | "restarts";
type Samples = { source: "builtin" | "prometheus"; stepSeconds: number; times: number[] } & Record<
  Column,
  (number | null)[]
>;

interface Plot {
  title: string;
  unit: (amount: number) => string;
  /** Axis tick increments, if powers of ten are unsuitable. */
  steps?: number[];
  series: [Column, string][];
}

const POWERS_OF_TWO = Array.from({ length: 50 }, (_, power) => 2 ** power);
const PLOTS: Plot[] = [
  {
    title: "CPU",
    unit: (cores) =>
      cores && cores < 1 ? `${Number((cores * 1000).toPrecision(3))}m` : `${Number(cores.toFixed(2))}`,
    series: [
      ["cpu", "Used"],
      ["cpuRequest", "Requested"],
    ],
  },
  {
    title: "Memory",
    unit: bytes,
    steps: POWERS_OF_TWO,
    series: [
      ["memory", "Used"],
      ["memoryRequest", "Requested"],
    ],
  },
  {
    title: "Network",
    unit: (rate) => `${bytes(rate)}/s`,
    steps: POWERS_OF_TWO,
    series: [
      ["receive", "Received"],
      ["transmit", "Sent"],
    ],
  },
  {
    title: "Restarts",
    unit: (restarts) => restarts.toFixed(0),
    steps: POWERS_OF_TWO,
    series: [["restarts", "Restarts"]],
  },
];

export function ChartsTab({ target: { kind, namespace, name } }: TabProps) {
  const seconds = Number(param("range")) || 3_600;
  const scope = kind.namespaced ? `namespaces/${encodeURIComponent(namespace ?? "")}/` : "";
  const path = `/kontiki/v1/charts/${scope}${kind.resource}/${encodeURIComponent(name)}`;
  const query = { seconds, end: selectedTime.value && Math.floor(Date.parse(selectedTime.value) / 1000) };
  const loaded = useLoad((signal) => json<Samples>(path, { query, signal }), [path, query], {
    everyMs: REFRESH_MS,
    keep: true,
  });
  const hasPrometheus = loaded.value?.source === "prometheus";
  return (
    <>
      <div class="row">
        <select
          aria-label="Time range"
          value={seconds}
          onChange={(event) => setParams({ range: event.currentTarget.value })}
        >
          {RANGES.concat(hasPrometheus ? LONG_RANGES : []).map(([title, value]) => (
            <option value={value}>{title}</option>
          ))}
        </select>
        {loaded.value && (
          <span class="muted">
            Sampled every {duration(loaded.value.stepSeconds)}
            {hasPrometheus && ", from Prometheus"}
          </span>
        )}
      </div>
      <Await of={loaded}>
        {(samples) =>
          PLOTS.some((plot) =>
            plot.series.some(([column]) => samples[column].some((value) => value !== null)),
          ) ? (
            <div class="charts">
              {PLOTS.map((plot) => (
                <Card title={plot.title}>
                  <Chart plot={plot} samples={samples} />
                </Card>
              ))}
            </div>
          ) : (
            <Empty icon="pulse" title="No metrics in this time range">
              Metrics for a new object can take up to a minute to appear.
            </Empty>
          )
        }
      </Await>
    </>
  );
}

function Chart({ plot, samples }: { plot: Plot; samples: Samples }) {
  const box = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    const element = box.current!;
    // A canvas cannot use CSS variables, so resolve them through the computed style.
    const color = (name: string) => () => {
      element.style.outlineColor = `var(--${name})`;
      return getComputedStyle(element).outlineColor;
    };
    const axis = {
      stroke: color("muted"),
      grid: { stroke: color("line"), width: 1 },
      ticks: { show: false },
      font: "11px system-ui, sans-serif",
    };
    const clock = (time: number) =>
      new Date(time * 1000).toLocaleString(undefined, {
        hour: "2-digit",
        minute: "2-digit",
        hourCycle: "h23",
        ...(samples.times.at(-1)! - samples.times[0]! > 100_000 && { weekday: "short" }),
      });
    const options: uPlot.Options = {
      width: element.clientWidth,
      height: HEIGHT,
      cursor: { y: false, drag: { x: false }, sync: { key: "charts" } },
      scales: { y: { range: (_, __, max) => [0, max ? max * 1.1 : 1] } },
      axes: [
        {
          ...axis,
          size: 28,
          space: 80,
          incrs: [60, 120, 300, 600, 1_800, 3_600, 10_800, 21_600, 86_400, 172_800],
          values: (_, times) => times.map(clock),
        },
        { ...axis, size: 72, incrs: plot.steps, values: (_, amounts) => amounts.map(plot.unit) },
      ],
      series: [
        { label: "Time", value: (_, time) => (time === null ? "–" : clock(time)) },
        ...plot.series.map(([column, label], index): uPlot.Series => ({
          label,
          stroke: color(index ? "past" : "accent"),
          width: 1.5,
          dash: column.endsWith("Request") ? [5, 4] : undefined,
          value: (_, amount) => (amount === null ? "–" : plot.unit(amount)),
        })),
      ],
    };
    const chart = new uPlot(
      options,
      [samples.times, ...plot.series.map(([column]) => samples[column])],
      element,
    );
    const resizes = new ResizeObserver(() => chart.setSize({ width: element.clientWidth, height: HEIGHT }));
    const redraw = () => chart.redraw(false);
    const themes = new MutationObserver(redraw);
    const system = matchMedia("(prefers-color-scheme: dark)");
    system.onchange = redraw;
    resizes.observe(element);
    themes.observe(document.documentElement, { attributeFilter: ["data-theme"] });
    return () => {
      system.onchange = null;
      resizes.disconnect();
      themes.disconnect();
      chart.destroy();
    };
  }, [samples]);
  const newest = plot.series.map(
    ([column, label]) => `${label} ${plot.unit(samples[column].findLast((value) => value !== null) ?? 0)}`,
  );
  return (
    <div ref={box} class="chart" role="img" aria-label={`${plot.title}, latest: ${newest.join(", ")}`} />
  );
}
