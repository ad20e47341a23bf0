"""The shop with a declared limit and a declared schedule, which no deploy and no rollback may lose."""

from tests.releases.strict_shop import app

app.queue("trips", limit=50)
app.schedule("trips/new-year", "0 0 1 1 *", "book")
