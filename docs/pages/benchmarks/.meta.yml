# Searches should lead to the page that explains a feature before the page that measures it.
search:
  boost: 0.2
