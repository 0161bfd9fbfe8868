# Reads a page of the book. Prints "SECTION" for each heading, and "SECTION COMMAND" for each command below
# it, without its comment. A block in another language, such as YAML, is one command with \n between lines.
BEGIN { section = "introduction" }

/^ *```/ {
	if (command != "") print section, command
	inside = !inside
	indent = index($0, "`")
	language = substr($1, 4)
	command = ""
	next
}

!inside && /^##+ / {
	section = tolower(substr($0, length($1) + 2))
	gsub(/[^a-z0-9]+/, "_", section)
	print section
}

# Rust is included from compiled files, and `text` is output.
!inside || language ~ /^(rust|text)/ { next }

language !~ /^(sh|console)$/ {
	command = command substr($0, indent) "\\n"
	next
}

{
	sub(/(^| +)#.*/, "")
	sub(/^ +/, "")
	command = command $0
	if (command == "" || sub(/\\$/, "", command) || sub(/\|$/, "| ", command)) next
	print section, command
	command = ""
}
