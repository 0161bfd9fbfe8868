// Converts an edit to a JSON merge patch (RFC 7386), which preserves concurrent changes to other fields.

type Fields = Record<string, unknown>;

export const isMap = (value: unknown): value is Fields =>
  typeof value === "object" && value !== null && !Array.isArray(value);

const field = (map: unknown, key: string) => (isMap(map) && Object.hasOwn(map, key) ? map[key] : undefined);

function equal(a: unknown, b: unknown): boolean {
  if (Array.isArray(a) && Array.isArray(b))
    return a.length === b.length && a.every((item, index) => equal(item, b[index]));
  if (!isMap(a) || !isMap(b)) return (a ?? null) === (b ?? null);
  return Object.keys({ ...a, ...b }).every((key) => equal(field(a, key), field(b, key)));
}

/** Returns the patch that turns `base` into `edited`. Lists are replaced as a whole. */
export function mergePatch(base: Fields, edited: Fields): Fields {
  const changes = Object.keys({ ...base, ...edited }).flatMap((key) => {
    const [old, now] = [field(base, key), field(edited, key)];
    return equal(old, now) ? [] : [[key, isMap(old) && isMap(now) ? mergePatch(old, now) : (now ?? null)]];
  });
  return Object.fromEntries(changes);
}

/** Returns the fields where the patch would overwrite a change made since `base`. */
export function conflicts(patch: Fields, base: unknown, latest: unknown): string[] {
  return Object.entries(patch).flatMap(([key, mine]) => {
    const [old, theirs] = [field(base, key), field(latest, key)];
    if (equal(old, theirs) || equal(mine, theirs)) return [];
    return isMap(mine) && isMap(theirs)
      ? conflicts(mine, old, theirs).map((path) => `${key}.${path}`)
      : [key];
  });
}
