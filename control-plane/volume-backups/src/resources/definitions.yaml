# The resources of volume backups. A test compares these schemas with the Rust types.

- metadata: {name: backuplocations.kontiki.io}
  spec:
    group: kontiki.io
    scope: Cluster
    names: {kind: BackupLocation, plural: backuplocations, singular: backuplocation}
    versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
      - {name: URL, type: string, jsonPath: .status.url}
      - {name: Reachable, type: string, jsonPath: '.status.conditions[?(@.type=="Reachable")].status'}
      - {name: Remote, type: string, jsonPath: '.status.conditions[?(@.type=="Remote")].status'}
      - {name: Writable, type: string, jsonPath: '.status.conditions[?(@.type=="Writable")].status'}
      - {name: HasSpace, type: string, jsonPath: '.status.conditions[?(@.type=="HasSpace")].status'}
      - {name: Intact, type: string, jsonPath: '.status.conditions[?(@.type=="Intact")].status'}
      - {name: Checked, type: date, jsonPath: .status.checkTime}
      schema:
        openAPIV3Schema:
          description: The place that `--backup-location` names, with its limits and its health.
          type: object
          x-kubernetes-validations:
          - {rule: self.metadata.name == 'default', message: the name must be default}
          properties:
            spec:
              description: The administrator's limits.
              type: object
              default: {}
              properties:
                minRetention:
                  description: The shortest retention that a claim or a StorageClass can set, such as `24h`.
                  type: string
                  default: 24h
                  pattern: '^([0-9]{1,6}[hms]){1,3}$'
                slotsPerNamespace:
                  description: The number of backups that can run at once in one namespace.
                  type: integer
                  default: 2
                  minimum: 1
                  maximum: 1024
                coresPerSlot:
                  description: The number of CPU cores that one backup can use.
                  type: integer
                  default: 2
                  minimum: 1
                  maximum: 1024
                bytesPerNamespace:
                  description: >-
                    How much of the location one namespace can use, including the backups of its deleted
                    volumes.
                  type: string
                  pattern: '^[0-9]{1,18}(\.[0-9]{1,9})?([KMGTP]i|[kMGTP])?$'
                reserve:
                  description: The free space that only cluster backups can use.
                  type: string
                  pattern: '^[0-9]{1,18}(\.[0-9]{1,9})?([KMGTP]i|[kMGTP])?$'
            status:
              description: The results of the latest checks.
              type: object
              properties:
                url:
                  description: The directory or `s3://` URL. Empty if none is configured.
                  type: string
                id:
                  description: >-
                    The random ID stored in the location, which distinguishes it from an empty mount point.
                  type: string
                checkTime:
                  description: When the location was last checked.
                  type: string
                  format: date-time
                availableBytes:
                  description: The free space, which only a directory reports.
                  type: integer
                  minimum: 0
                  format: int64
                usedBytes:
                  description: The size of the volume backups of each namespace.
                  type: object
                  additionalProperties: &count {type: integer, format: int64, minimum: 0}
                absentVolumes:
                  description: >-
                    The claims of the volumes that have backups but are not in the cluster, by volume name. They
                    were deleted, or created after the backup from which the cluster was restored. Only the 100
                    with the newest backups are listed.
                  type: object
                  additionalProperties: {type: string}
                conditions:
                  description: >-
                    Reachable, Remote (the location survives the loss of any one machine), Writable, HasSpace,
                    and Intact (the newest backup of every volume has all of its data).
                  type: array
                  items: &condition
                    type: object
                    required: [type, status, reason, message, lastTransitionTime]
                    properties:
                      type: {type: string}
                      status: {type: string, enum: ["True", "False", Unknown]}
                      reason: {type: string}
                      message: {type: string}
                      lastTransitionTime: {type: string, format: date-time}

- metadata: {name: volumebackups.kontiki.io}
  spec:
    group: kontiki.io
    scope: Cluster
    names: {kind: VolumeBackup, plural: volumebackups, singular: volumebackup}
    versions:
    - name: v1alpha1
      served: true
      storage: true
      selectableFields: [{jsonPath: .spec.volume}, {jsonPath: .spec.claim}]
      additionalPrinterColumns:
      - {name: Claim, type: string, jsonPath: .spec.claim}
      - {name: Bytes, type: integer, jsonPath: .spec.bytes}
      - {name: Restorable, type: string, jsonPath: '.status.conditions[?(@.type=="Restorable")].status'}
      - {name: Rejected, type: boolean, jsonPath: .status.rejected}
      - {name: Time, type: string, jsonPath: .spec.time}
      schema:
        openAPIV3Schema:
          description: >-
            One backup of a volume. It mirrors an entry of the catalog in the backup location, so
            deleting the object deletes no data.
          type: object
          properties:
            spec:
              description: What was backed up.
              type: object
              properties:
                volume:
                  description: The name of the PersistentVolume.
                  type: string
                claim:
                  description: The claim, as `namespace/name`.
                  type: string
                snapshot:
                  description: The restic snapshot ID.
                  type: string
                epoch:
                  description: The epoch of the copy that was backed up.
                  <<: *count
                time:
                  description: The backup contains all writes before this time.
                  type: string
                  format: date-time
                bytes:
                  description: The size of the data.
                  <<: *count
            status:
              description: The results of the checks.
              type: object
              properties:
                rejected:
                  description: >-
                    Whether a restore to an earlier backup rejected this data, so that recovery does not
                    choose it.
                  type: boolean
                conditions:
                  description: Restorable is true if the latest check found all of the backup's data.
                  type: array
                  items: *condition

- metadata: {name: volumeoperations.kontiki.io}
  spec:
    group: kontiki.io
    scope: Cluster
    names: {kind: VolumeOperation, plural: volumeoperations, singular: volumeoperation}
    versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      selectableFields: [{jsonPath: .spec.volume}, {jsonPath: .spec.type}, {jsonPath: .status.phase}]
      additionalPrinterColumns:
      - {name: Type, type: string, jsonPath: .spec.type}
      - {name: Volume, type: string, jsonPath: .spec.volume}
      - {name: Trigger, type: string, priority: 1, jsonPath: .spec.trigger}
      - {name: Node, type: string, priority: 1, jsonPath: .status.node}
      - {name: Phase, type: string, jsonPath: .status.phase}
      - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      - {name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Complete")].message'}
      schema:
        openAPIV3Schema:
          description: A backup of one volume, or a move or restore of all volumes that share a pod.
          type: object
          required: [spec]
          properties:
            spec:
              description: The intent. Only `cancel` can change.
              type: object
              required: [type, volume]
              x-kubernetes-validations:
              - message: is immutable, except for cancel
                rule: >-
                  self.type == oldSelf.type && self.volume == oldSelf.volume && self.trigger == oldSelf.trigger
                  && self.overwrite == oldSelf.overwrite && self.dryRun == oldSelf.dryRun
                  && has(self.node) == has(oldSelf.node) && (!has(self.node) || self.node == oldSelf.node)
                  && has(self.backup) == has(oldSelf.backup) && (!has(self.backup) || self.backup == oldSelf.backup)
                  && has(self.snapshotUid) == has(oldSelf.snapshotUid)
                  && (!has(self.snapshotUid) || self.snapshotUid == oldSelf.snapshotUid)
              - message: cancel cannot be withdrawn
                rule: self.cancel || !oldSelf.cancel
              - message: backup and overwrite apply only to a restore
                rule: self.type == 'Restore' || !has(self.backup) && !self.overwrite
              - message: node applies only to a move or restore
                rule: self.type != 'Backup' || !has(self.node)
              properties:
                type:
                  description: What to do.
                  type: string
                  enum: [Backup, Move, Restore]
                volume:
                  description: >-
                    The name of the PersistentVolume. If it changes nodes, so do the other local volumes of
                    its pods.
                  type: string
                  maxLength: 253
                  pattern: '^[a-z0-9][-.a-z0-9]*$'
                node:
                  description: The target of a move or restore. By default, the controller chooses one.
                  type: string
                  minLength: 1
                  maxLength: 253
                backup:
                  description: >-
                    The snapshot ID to restore, or a prefix of it. The default is the newest complete copy.
                  type: string
                  minLength: 1
                  maxLength: 64
                overwrite:
                  description: Allows a restore to replace data that is still available.
                  type: boolean
                  default: false
                dryRun:
                  description: Ends the operation after it is planned.
                  type: boolean
                  default: false
                cancel:
                  description: Aborts the operation, unless pods may already have used the new copy.
                  type: boolean
                  default: false
                trigger:
                  description: Why the operation was created.
                  type: string
                  enum: [Request, Schedule, Snapshot, Source, Recovery]
                  default: Request
                snapshotUid:
                  description: The UID of the VolumeSnapshot that waits for this backup.
                  type: string
                  maxLength: 253
            status:
              description: The plan and its progress.
              type: object
              default: {}
              properties:
                phase:
                  description: The current phase.
                  type: string
                  enum: [Pending, Planning, Copying, Stopping, Switching, Finishing, Aborting, Succeeded, Failed]
                  default: Pending
                node:
                  description: The node that holds the volumes afterwards.
                  type: string
                directory:
                  description: The volume directory of that node.
                  type: string
                epoch:
                  description: The epoch of the copies that the operation creates.
                  <<: *count
                volumes:
                  description: The affected volumes.
                  type: array
                  items:
                    type: object
                    properties:
                      name:
                        description: The name of the PersistentVolume.
                        type: string
                      node:
                        description: The node that held the volume at the start.
                        type: string
                      epoch:
                        description: The volume's epoch at the start.
                        <<: *count
                      path:
                        description: The volume's path at the start.
                        type: string
                      source:
                        description: The copy that the data comes from.
                        type: object
                        required: [type]
                        properties:
                          type:
                            type: string
                            enum: [Node, Backup]
                          node:
                            description: The name of the node.
                            type: string
                          epoch:
                            description: The epoch of the copy.
                            <<: *count
                          repository:
                            description: The volume whose repository has the backup.
                            type: string
                          snapshot:
                            description: The restic snapshot ID.
                            type: string
                      snapshot:
                        description: The snapshot ID of the backup that the operation has created and checked.
                        type: string
                      backupTime:
                        description: The time of the backup that is restored, in Unix seconds.
                        type: integer
                      rollback:
                        description: Whether the restore discards newer data on purpose.
                        type: boolean
                      skipped:
                        description: >-
                          The snapshot ID of a newer backup that the restore skips because it is damaged.
                        type: string
                      heartbeat:
                        description: The latest heartbeat of the current task.
                        <<: *count
                      bytesDone:
                        description: The progress of the current transfer.
                        <<: *count
                      bytesTotal:
                        description: The size of the data, if known.
                        <<: *count
                leftBehind:
                  description: >-
                    The other volumes of the pods that a requested restore leaves out, because they have no
                    copy.
                  type: array
                  items: {type: string}
                pods:
                  description: >-
                    The UIDs of the pods that must terminate before the switch, listed after mounts were
                    blocked.
                  type: array
                  items: {type: string}
                failure:
                  description: >-
                    Why the operation will fail once it has cleaned up. Without it, an aborted attempt is
                    planned again.
                  type: string
                queuedBehind:
                  description: The operation that had one of the volumes while this one was pending.
                  type: string
                replicaSets:
                  description: >-
                    The controllers and disruption budgets of the pods. Only one operation runs for each.
                  type: array
                  items: {type: string}
                frozenMilliseconds:
                  description: How long a backup kept the pods frozen.
                  <<: *count
                attempts:
                  description: The number of attempts, including the current one.
                  type: integer
                  minimum: 0
                  format: int32
                progressTime:
                  description: When the operation last advanced or finished.
                  type: string
                  format: date-time
                conditions:
                  description: >-
                    Complete is true after success. Its message describes the result, the failure, or the
                    current wait.
                  type: array
                  items: *condition

- metadata: {name: volumetasks.kontiki.io}
  spec:
    group: kontiki.io
    scope: Cluster
    names: {kind: VolumeTask, plural: volumetasks, singular: volumetask}
    versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      selectableFields: [{jsonPath: .spec.nodeName}, {jsonPath: .spec.volume}]
      additionalPrinterColumns:
      - {name: Action, type: string, jsonPath: .spec.action.type}
      - {name: Node, type: string, jsonPath: .spec.nodeName}
      - {name: Phase, type: string, jsonPath: .status.phase}
      - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          description: An idempotent step of a backup, move or restore, assigned to one node.
          type: object
          properties:
            spec:
              description: The requested work. Immutable.
              type: object
              properties:
                nodeName:
                  description: The node that runs the task.
                  type: string
                volume:
                  description: The name of the PersistentVolume.
                  type: string
                epoch:
                  description: The epoch (version number) of the volume copy that the action applies to.
                  <<: *count
                action:
                  description: The work to do.
                  type: object
                  required: [type]
                  properties:
                    type:
                      type: string
                      enum: [Backup, Restore, SendDelta, ApplyDelta, Inspect, Reactivate, Activate, Retire, Abandon]
                    mode:
                      description: How concurrent writes are handled.
                      type: string
                      enum: [Live, Consistent, Final]
                    repository:
                      description: >-
                        The restic repository to restore from. If the PVC has a data source, this is the
                        repository of the source volume.
                      type: string
                    snapshot:
                      description: The restic snapshot ID.
                      type: string
                    base:
                      description: The ID of the snapshot that the target node has already downloaded.
                      type: string
                    from:
                      description: The epoch of the earlier copy.
                      <<: *count
                    keep:
                      description: >-
                        Whether the copy must not expire from the trash, because it may contain writes that
                        exist nowhere else.
                      type: boolean
                cores:
                  description: The number of CPU cores that a transfer may use, or 0 for all.
                  type: integer
                  minimum: 0
                  format: int32
            status:
              description: The node's report.
              type: object
              properties:
                phase:
                  description: The task's current phase.
                  type: string
                  enum: [Pending, Running, Succeeded, Failed]
                message:
                  description: The reason for a failure.
                  type: string
                snapshot:
                  description: The full ID of the snapshot that a backup created.
                  type: string
                  maxLength: 64
                bytesDone:
                  description: Bytes processed so far.
                  <<: *count
                bytesTotal:
                  description: The size of the data, if known.
                  <<: *count
                heartbeat:
                  description: >-
                    Changes every ten seconds while the node works on the task, including steps that move no
                    bytes. The node itself fails a task that stops advancing.
                  <<: *count
                frozenMilliseconds:
                  description: How long a backup kept pods frozen.
                  <<: *count
                copies:
                  description: The complete copies of the volume on the node, in place or in the trash.
                  type: array
                  items:
                    type: object
                    properties:
                      epoch:
                        description: The epoch of the copy.
                        <<: *count
                      bytes:
                        description: The disk space that it uses.
                        <<: *count
                bytesAvailable:
                  description: >-
                    How much data the node's volume directory can take without causing disk pressure.
                  <<: *count
