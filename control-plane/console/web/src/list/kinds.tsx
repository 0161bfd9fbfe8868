import { kinds, matches, tablePage, title } from "../api/kinds";
import { href, param, setParams } from "../location";
import { Card, Heading } from "../ui/parts";
import { Empty } from "../ui/states";

export function KindsPage() {
  const found = kinds.value.filter((kind) => matches(kind, param("q")));
  const groups = [...new Set(found.map((kind) => kind.group))].sort();
  return (
    <>
      <Heading title="All kinds">
        <input
          type="search"
          aria-label="Filter"
          placeholder="Filter"
          value={param("q")}
          onInput={(event) => setParams({ q: event.currentTarget.value })}
        />
      </Heading>
      {!found.length && <Empty title="No matching kinds" />}
      <div class="kinds">
        {groups.map((group) => (
          <Card title={group || "core"}>
            <div>
              {found
                .filter((kind) => kind.group === group)
                .map((kind) => (
                  <a href={href(tablePage(kind))}>
                    {title(kind)} <span class="muted">{kind.shortNames.join(", ")}</span>
                  </a>
                ))}
            </div>
          </Card>
        ))}
      </div>
    </>
  );
}
