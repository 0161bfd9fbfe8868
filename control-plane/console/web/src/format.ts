// Human-readable formatting of numbers and times.

const SPANS = [
  ["d", 86_400],
  ["h", 3_600],
  ["m", 60],
  ["s", 1],
] as const;

/** Formats as `45s`, `3m20s` or `14h`. A second unit appears only if the first value is below ten. */
export function duration(seconds: number): string {
  const whole = Math.max(0, Math.floor(seconds));
  const at = SPANS.findIndex(([, size]) => whole >= size);
  const [first, second] = [SPANS[at], SPANS[at + 1]];
  if (!first) return "0s";
  const amount = Math.floor(whole / first[1]);
  const rest = second && amount < 10 ? Math.floor((whole % first[1]) / second[1]) : 0;
  return `${amount}${first[0]}${rest ? `${rest}${second?.[0]}` : ""}`;
}

export const dateTime = (time: string | number) =>
  new Date(time).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" });

export function bytes(amount: number): string {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, amount)) / 10));
  const scaled = amount / 1024 ** power;
  return `${scaled.toFixed(power && scaled < 10 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** The suffixes of Kubernetes quantities. */
const SCALES: Record<string, number> = {
  n: 1e-9,
  u: 1e-6,
  m: 1e-3,
  k: 1e3,
  M: 1e6,
  G: 1e9,
  T: 1e12,
  Ki: 2 ** 10,
  Mi: 2 ** 20,
  Gi: 2 ** 30,
  Ti: 2 ** 40,
};

/** Parses a Kubernetes quantity, such as `250m` or `2Ki`. */
export const quantity = (text: string) => parseFloat(text) * (SCALES[text.replace(/^[\d.]+/, "")] ?? 1);

/** `1 pod`, `1,200 pods`. */
export const count = (amount: number, one: string, many = `${one}s`) =>
  `${amount.toLocaleString()} ${amount === 1 ? one : many}`;
