//! The options of RocksDB, with the reason for each that is not obvious.

use rocksdb::{BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, Options, SliceTransform};

use super::reader;
use crate::limits;

/// Name of the function that finds the group of a key. RocksDB writes it into every table, and uses no filter that was
/// made with another one.
const GROUP_EXTRACTOR: &str = "kontiki.groups.1";

/// Of the database, and of its default column family, which has the keys.
pub(super) fn of_keys(cache: &Cache) -> Result<Options, rocksdb::Error> {
    let mut options = common_options()?;
    options.set_atomic_flush(true);
    options.set_paranoid_checks(true);
    options.set_max_open_files(limits::ENGINE_OPEN_FILES_MAX);
    options.set_bytes_per_sync(1 << 20);
    options.set_max_background_jobs(2);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1 << 20);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_prefix_extractor(SliceTransform::create(
        GROUP_EXTRACTOR,
        reader::group,
        Some(reader::has_group),
    ));
    options.set_memtable_prefix_bloom_ratio(limits::ENGINE_MEMTABLE_FILTER_RATIO);
    let mut table = table_options(cache);
    table.set_bloom_filter(10.0, false);
    table.set_whole_key_filtering(false);
    // Partitioned, because the whole index of a large table does not fit into one shard of the cache, and would be read
    // from disk each time.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    options.set_block_based_table_factory(&table);
    Ok(options)
}

/// Of the column family of blobs. There are no filters: a blob that is read exists, and the tables do not overlap.
pub(super) fn of_blobs(cache: &Cache) -> Result<Options, rocksdb::Error> {
    let mut options = common_options()?;
    options.set_write_buffer_size(limits::ENGINE_BLOB_MEMTABLE_BYTES);
    let mut table = table_options(cache);
    // Partitioned, so that a read of one value need not read the index of a whole table.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    options.set_block_based_table_factory(&table);
    Ok(options)
}

fn common_options() -> Result<Options, rocksdb::Error> {
    let mut base = Options::default();
    // By name, because the Rust binding has no setters for these.
    let by_name = format!(
        "max_bgerror_resume_count=0;bottommost_file_compaction_delay={}",
        limits::ENGINE_BOTTOM_COMPACTION_DELAY.as_secs()
    );
    let mut options = base.get_options_from_string(by_name)?;
    options.set_write_buffer_size(limits::ENGINE_MEMTABLE_BYTES);
    options.set_max_write_buffer_number(limits::ENGINE_MEMTABLES_MAX);
    options.set_level_zero_file_num_compaction_trigger(limits::ENGINE_L0_TABLES_BEFORE_COMPACTION);
    // A table with little but deletions is compacted at once, with what it deletes. In other tables there are about as
    // many deletions as puts.
    options.add_compact_on_deletion_collector_factory(0, 0, limits::ENGINE_REMOVALS_PART);
    options.set_level_compaction_dynamic_level_bytes(true);
    // For the lowest level, too, which most compactions write: a stronger compression makes tables a third smaller, and
    // costs several times the CPU.
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_max_compaction_bytes(limits::ENGINE_COMPACTION_BYTES_MAX / 2);
    Ok(options)
}

fn table_options(cache: &Cache) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_block_size(8 << 10);
    table.set_format_version(5);
    table
}
