//! The annotations that configure the backups and the recovery of local volumes.

/// Annotation on a new, unpopulated PersistentVolume. Names the source VolumeSnapshot, which is in the
/// claim's namespace.
pub const SOURCE: &str = "volumes.kontiki.io/source";
/// Annotation that marks a PersistentVolume as restored from a cluster backup. It is removed once the volume
/// has been checked against the catalog in its backup repository.
pub const RESTORED: &str = "volumes.kontiki.io/restored";
/// PVC or StorageClass annotation that sets the backup interval, such as `15m`. `0` disables the schedule.
pub const INTERVAL: &str = "volumes.kontiki.io/backup-interval";
/// PVC or StorageClass annotation that sets the backup retention period, such as `168h`.
pub const RETENTION: &str = "volumes.kontiki.io/backup-retention";
/// PVC or StorageClass annotation. If set to `automatic`, the volume is restored on another node when its
/// node is out of service.
pub const RECOVERY: &str = "volumes.kontiki.io/recovery";
