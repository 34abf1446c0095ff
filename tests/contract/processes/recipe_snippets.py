"""The code examples of the manual's pages on recipes."""

from tests.contract.snippets import snippets

SNIPPETS = {
    f"{page} {number}": code
    for page in ("recipes", "jobs", "pools")
    for number, code in enumerate(snippets(f"docs/{page}.md"))
    if not code.startswith("kv = raftkv.Client()")
}
SNIPPETS |= {
    f"reference/jobs {number}": code
    for number, code in enumerate(snippets("docs/reference/jobs.md"))
    if code.startswith("with kv.jobs(")  # the others are parts of a program
}
