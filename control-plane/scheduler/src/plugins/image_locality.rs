//! ImageLocality: prefers nodes that need not download the pod's images.

use super::SCORE_MAX;
use crate::{
    cluster::{Cluster, Slot},
    pod::Requirements,
};

/// The plugin's name in kube-scheduler's configuration.
pub const NAME: &str = "ImageLocality";

/// Image bytes below which a node scores zero, as in kube-scheduler.
const BYTES_MIN: i64 = 23 << 20;
/// Image bytes per container at which a node gets the maximum score, as in kube-scheduler.
const CONTAINER_BYTES_MAX: i64 = 1_000 << 20;

/// Scores of the feasible nodes, or `None` if the images are too small or too rare to count.
pub fn score(pod: &Requirements, feasible: &[Slot], cluster: &Cluster) -> Option<Vec<i64>> {
    // Scale an image's size by the fraction of nodes that have it. Otherwise, all of its pods would go to the
    // first node that pulled it.
    let worth = |name: &String| {
        let image = cluster.images.get(name)?;
        let share = image.slots.len() as f64 / cluster.len() as f64;
        Some(((image.size_bytes.max(0) as f64 * share) as i64, &image.slots))
    };
    let images: Vec<_> = pod.images.iter().filter_map(worth).collect();
    if images.iter().map(|(bytes, _)| *bytes).fold(0, i64::saturating_add) <= BYTES_MIN {
        return None;
    }
    let mut sums = vec![0_i64; cluster.nodes.len()];
    for (bytes, slots) in images {
        slots.iter().for_each(|slot| sums[*slot] = sums[*slot].saturating_add(bytes));
    }
    let max = CONTAINER_BYTES_MAX * i64::from(pod.containers.max(1));
    let score = |slot: &Slot| SCORE_MAX * (sums[*slot].clamp(BYTES_MIN, max) - BYTES_MIN) / (max - BYTES_MIN);
    Some(feasible.iter().map(score).collect())
}
