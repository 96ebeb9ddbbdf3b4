from tests.support.fixed_costs import every_plot_drawn

__all__ = ["every_plot_drawn"]
