import { type KubeObject, objectHref, type Target } from "../api/kinds";
import { LIVE_MS, useLoad } from "../api/load";
import { Badge, Card } from "../ui/parts";
import { Await } from "../ui/states";
import { relations, type Twig } from "./relations";

/** The owners of an object and what it uses, each with its health. */
export function Related({ target, object }: { target: Target; object: KubeObject }) {
  const trees = useLoad((signal) => relations(target, object, signal), [object.metadata.resourceVersion], {
    everyMs: 2 * LIVE_MS,
    keep: true,
  });
  if (trees.value?.length === 0) return null;
  return (
    <Card title="Related">
      <Await of={trees}>
        {(trees) =>
          trees.map(([title, twigs]) => (
            <div key={title} class="tree">
              <h3>{title}</h3>
              <Twigs twigs={twigs} self={target} />
            </div>
          ))
        }
      </Await>
    </Card>
  );
}

const Twigs = ({ twigs, self }: { twigs: Twig[]; self: Target }) => (
  <ul>
    {twigs.map((twig) =>
      "note" in twig ? (
        <li>
          <div class="muted">{twig.to ? <a href={twig.to}>{twig.note}</a> : twig.note}</div>
        </li>
      ) : (
        <li>
          <div>
            <span class="muted">{twig.target.kind.kind}</span>
            {objectHref(twig.target) === objectHref(self) ? (
              <strong>{self.name}</strong>
            ) : (
              <a href={objectHref(twig.target)}>{twig.target.name}</a>
            )}
            {twig.health && <Badge tone={twig.health.tone}>{twig.health.text}</Badge>}
          </div>
          {twig.children.length > 0 && <Twigs twigs={twig.children} self={self} />}
        </li>
      ),
    )}
  </ul>
);
