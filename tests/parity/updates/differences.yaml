# A difference reads `FIELD: REFERENCE => OURS`, where the field can also be the response's `code`, or the fields in its `causes`.
# An entry accepts those that match one of its `lines`, if `KIND/NAME[/status] METHOD EDIT PATH` matches its `cases` (default: all).
# Both are regular expressions that must match completely.

intended: []
