//! RocksDB options and their rationale.

use rocksdb::{BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, Options, SliceTransform};

use super::reader;
use crate::limits;

/// The name of the prefix extractor. RocksDB records it in every table and ignores filters built with a
/// different one.
const GROUP_EXTRACTOR: &str = "kontiki.groups.1";

/// Options for the database and its default column family, which holds the keys.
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
    // Partition the index. A large SST file's full index does not fit in one cache shard and would be read
    // from disk on every access.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    options.set_block_based_table_factory(&table);
    Ok(options)
}

/// Options for the blob column family. It needs no filters: looked-up blobs always exist, and the tables do
/// not overlap.
pub(super) fn of_blobs(cache: &Cache) -> Result<Options, rocksdb::Error> {
    // A block holds only one or two large values, but the values of a table resemble each other. A dictionary
    // that is sampled from the table makes Kubernetes objects three times smaller than LZ4 does, and a read
    // still decompresses only one small block.
    let mut options = common_options()?.get_options_from_string(format!(
        "compression=kZSTD;compression_opts={{level=1;max_dict_bytes={};max_dict_buffer_bytes={}}}",
        limits::ENGINE_DICTIONARY_BYTES,
        limits::ENGINE_DICTIONARY_SAMPLED_BYTES
    ))?;
    options.set_write_buffer_size(limits::ENGINE_BLOB_MEMTABLE_BYTES);
    options.set_level_zero_slowdown_writes_trigger(limits::ENGINE_BLOB_L0_TABLES_BEFORE_SLOWDOWN);
    options.set_level_zero_stop_writes_trigger(limits::ENGINE_BLOB_L0_TABLES_BEFORE_STOP);
    options.set_max_compaction_bytes(limits::ENGINE_BLOB_OVERLAP_BYTES_MAX);
    let mut table = table_options(cache);
    // Partition the index, so that a point lookup need not load an SST file's entire index.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    options.set_block_based_table_factory(&table);
    Ok(options)
}

fn common_options() -> Result<Options, rocksdb::Error> {
    let mut base = Options::default();
    // Set these options through a string, because the Rust binding has no setters for them.
    let by_name = format!(
        "max_bgerror_resume_count=0;bottommost_file_compaction_delay={}",
        limits::ENGINE_BOTTOM_COMPACTION_DELAY.as_secs()
    );
    let mut options = base.get_options_from_string(by_name)?;
    options.set_write_buffer_size(limits::ENGINE_MEMTABLE_BYTES);
    options.set_max_write_buffer_number(limits::ENGINE_MEMTABLES_MAX);
    options.set_level_zero_file_num_compaction_trigger(limits::ENGINE_L0_TABLES_BEFORE_COMPACTION);
    // Compact a table immediately if it consists mostly of tombstones. Ordinary tables have about as many
    // deletions as puts.
    options.add_compact_on_deletion_collector_factory(0, 0, limits::ENGINE_TOMBSTONE_RATIO);
    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_max_bytes_for_level_base(limits::ENGINE_BASE_LEVEL_BYTES);
    options.set_target_file_size_base(limits::ENGINE_BASE_TABLE_BYTES);
    options.set_target_file_size_multiplier(2);
    // Use LZ4 even for the bottom level, which most compactions write to. Stronger compression would save a
    // third of the space but use several times as much CPU.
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
