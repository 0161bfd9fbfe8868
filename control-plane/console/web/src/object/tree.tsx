import { type KubeObject, objectHref, type Target } from "../api/kinds";
import { LIVE_MS, useLoad } from "../api/load";
import { Badge, Card } from "../ui/parts";
import { Await } from "../ui/states";
import { relations, type TreeNode } from "./relations";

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
          trees.map(([title, nodes]) => (
            <div key={title} class="tree">
              <h3>{title}</h3>
              <TreeNodes nodes={nodes} self={target} />
            </div>
          ))
        }
      </Await>
    </Card>
  );
}

const TreeNodes = ({ nodes, self }: { nodes: TreeNode[]; self: Target }) => (
  <ul>
    {nodes.map((node) =>
      "note" in node ? (
        <li>
          <div class="muted">{node.to ? <a href={node.to}>{node.note}</a> : node.note}</div>
        </li>
      ) : (
        <li>
          <div>
            <span class="muted">{node.target.kind.kind}</span>
            {objectHref(node.target) === objectHref(self) ? (
              <strong>{self.name}</strong>
            ) : (
              <a href={objectHref(node.target)}>{node.target.name}</a>
            )}
            {node.health && <Badge tone={node.health.tone}>{node.health.text}</Badge>}
          </div>
          {node.children.length > 0 && <TreeNodes nodes={node.children} self={self} />}
        </li>
      ),
    )}
  </ul>
);
