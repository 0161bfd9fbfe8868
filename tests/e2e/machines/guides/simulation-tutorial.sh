introduction() {
	page_skip 'cargo test' '`make test` runs this test target'
}

try_more_seeds() {
	page_skip 'cargo test' '`make test` runs this test with fewer seeds'
}
