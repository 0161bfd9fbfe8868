# Runs the commands of the page in $document. Each section has a scenario: a function that is named after its
# heading, and selects every command of the section by 'WORDS' in single quotes. src/book.rs checks that
# without running the scenario.
# shellcheck disable=SC2154 # Variables are shared through `source`.

read_page() { awk -f "$here/page.awk" "$document"; }

# 'WORDS' [EXAMPLE=VALUE...]: prints the first command that contains WORDS in the current scenario's section,
# with examples replaced. A final $ matches the end of the command.
select_command() {
	local command pair
	command=$(grep -m1 -F -- "$1" <(read_page | sed -n "s/^$scenario \(.*\)/\1\$/p")) ||
		fail "the section $scenario has no command with \"$1\""
	command=${command%$}
	echo "$scenario $command" >>"$MACHINES/executed"
	for pair in "${@:2}"; do command=${command/"${pair%%=*}"/"${pair#*=}"}; done
	echo "$command"
}

# MACHINE 'WORDS' [EXAMPLE=VALUE...]: runs a command.
page() {
	local command
	command=$(select_command "${@:2}") && as_operator "$1" "$command"
}

# MACHINE 'WORDS' FILE [EXAMPLE=VALUE...]: writes a block of YAML to a file.
page_file() { select_command "$2" "${@:4}" | sed 's/\\n/\n/g' | on "$1" "cat >$3"; }

# 'WORDS' 'REASON': exempts a command.
page_skip() { say "not run, because $2: $(select_command "$1")"; }

run_scenario() {
	say "==== $scenario"
	touch "$MACHINES/executed"
	"$scenario"
	if read_page | grep "^$scenario " | grep -vxFf "$MACHINES/executed"; then fail "the scenario did not run these commands"; fi
}
