bug_1_a_duplicate() {
	page_skip 'main.go' '`make nightly PART=chaos` builds it and runs this page'
}

bug_2_unfinished_work() {
	page_skip 'main.go' '`make nightly PART=chaos` builds it and runs this page'
}

bug_3_a_leak() {
	page_skip 'main.go' '`make nightly PART=chaos` builds it and runs this page'
}
