// Line icons on a 16x16 grid.

const PATHS = {
  alert: "M8 2 1.5 13.5h13zM8 6.5v3M8 11.5v.1",
  check: "m3 8.5 3.5 3.5L13 4.5",
  chevron: "m4.5 6.5 3.5 3.5 3.5-3.5",
  clock: "M8 1.75a6.25 6.25 0 1 0 0 12.5A6.25 6.25 0 0 0 8 1.75M8 4.5V8l2.5 1.5",
  close: "m4 4 8 8M12 4l-8 8",
  down: "M8 3v10M4.5 9.5 8 13l3.5-3.5",
  empty: "M2 9l2-6h8l2 6v4H2zM2 9h3.5l1 1.5h3l1-1.5H14",
  globe:
    "M8 1.75a6.25 6.25 0 1 0 0 12.5A6.25 6.25 0 0 0 8 1.75c-3.5 3.5-3.5 9 0 12.5 3.5-3.5 3.5-9 0-12.5M2 8h12",
  grid: "M2.5 2.5h4v4h-4zM9.5 2.5h4v4h-4zM2.5 9.5h4v4h-4zM9.5 9.5h4v4h-4z",
  lines: "M2.5 3.5h11M2.5 6.5h7M2.5 9.5h11M2.5 12.5h5",
  lock: "M3.5 7h9v6.5h-9zM5.5 7V5a2.5 2.5 0 0 1 5 0v2",
  menu: "M2.5 4h11M2.5 8h11M2.5 12h11",
  offline: "M2 2l12 12M1.5 6.5a9 9 0 0 1 2-1.5M7.5 4a9 9 0 0 1 7 2.5M4.5 9.5a5 5 0 0 1 3-1.5M8 12.5v.1",
  out: "M6.5 2.5h-4v11h4M6.5 8H14M11 5l3 3-3 3",
  plus: "M8 3v10M3 8h10",
  pulse: "M1.5 8h3l2-5 3 10 2-5h3",
  search: "M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9M10.5 10.5 14 14",
  theme: "M8 2a6 6 0 1 0 6 6.5A4.8 4.8 0 0 1 8 2",
  up: "M8 13V3M4.5 6.5 8 3l3.5 3.5",
};

export type IconName = keyof typeof PATHS;

export const Icon = ({ name }: { name: IconName }) => (
  <svg class="icon" viewBox="0 0 16 16" aria-hidden="true">
    <path d={PATHS[name]} />
  </svg>
);

export const Logo = () => (
  <svg class="logo" viewBox="0 0 32 32" aria-hidden="true">
    <rect width="32" height="32" rx="7" fill="#0d6b74" />
    <path d="M9 7h14c2 4 2 8 0 12H9c2-4 2-8 0-12z" fill="#fff" />
    <path d="M6 24h20" stroke="#f3c178" stroke-width="3" stroke-linecap="round" />
  </svg>
);
