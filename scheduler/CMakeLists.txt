file(GLOB sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*.cpp)
tersum_room(scheduler SOURCES ${sources})
tersum_control_code(tersum_scheduler)
